// Uses only `fetch`: node payments.mjs pay|follow URL...
//
// pay      makes a payment for each line of standard input, which has an id, the payer, the payee and the cents
// follow   prints the events of the shard that has the account "ann"

import { createInterface } from "node:readline";
import { setTimeout } from "node:timers/promises";

const [task, ...servers] = process.argv.slice(2);
let turn = 0;

async function pay(id, from, to, cents) {
  for (; ; await setTimeout(50), turn++) {
    try {
      const response = await fetch(`${servers[turn % servers.length]}/banks/write?key=${from}`, {
        method: "POST",
        headers: { "Content-Type": "application/json", "Idempotency-Key": id },
        body: JSON.stringify({ Pay: { from, to, cents } }),
      });
      const body = await response.json();
      if (response.ok) return body;
      if (response.status === 422) return `refused: ${body.error}`;
      if (response.status < 500) return `failed: ${body.message}`;
    } catch {
      // The server was killed, so the next one gets the same request.
    }
  }
}

async function follow() {
  for (let last = ""; ; await setTimeout(50), turn++) {
    try {
      const url = `${servers[turn % servers.length]}/banks/events?key=ann`;
      const response = await fetch(url, { headers: { "Last-Event-ID": last } });
      let text = "";
      for await (const chunk of response.body.pipeThrough(new TextDecoderStream())) {
        const events = (text + chunk).split("\n\n");
        text = events.pop();
        for (const event of events) {
          const [, id, data] = event.match(/^id: (.*)\ndata: (.*)$/) ?? [];
          if (id) console.log(data);
          last = id ?? last;
        }
      }
    } catch {
      // The same holds here.
    }
  }
}

if (task === "follow") await follow();
for await (const line of createInterface({ input: process.stdin })) {
  console.log(`${await pay(...line.split(" "))}`);
}
