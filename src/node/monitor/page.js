// The live page: polls overview.json and draws it. Text of the node only ever becomes text nodes.
"use strict";

const SVG = "http://www.w3.org/2000/svg";
const LABELLED_SHARDS_MAX = 256;
const CATALOG = 1000000;
// No red: that marks a shard that accepts no writes.
const NODE_COLOURS = ["#1769c4", "#0d7d6c", "#7a4fc9", "#8a6d00", "#4d6479", "#a8408f", "#4c7a15", "#0b7595"];

function scaled(value, step, units) {
  let unit = 0;
  for (; value >= 1000 && unit < units.length - 1; unit++) value /= step;
  return Number(value.toPrecision(3)) + units[unit];
}
const bytes = (value) => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
const time = (seconds) => scaled(seconds * 1e6, 1000, [" µs", " ms", " s"]);
const rate = (value) => scaled(value, 1000, ["/s", "k/s", "M/s"]);

const CHARTS = [
  ["operations", "Operations", ["writes", "reads"], rate],
  ["request", "Request latency", ["p50", "p99"], time],
  ["commit", "Commit latency", ["p50", "p99"], time],
  ["query", "Query latency", ["p50", "p99"], time],
  ["refused", "Refused calls", [""], rate],
  ["written", "Written to the log", [""], (value) => `${bytes(value)}/s`],
  ["flush", "Flush latency", ["p50", "p99"], time],
  ["apply", "Apply time per batch", ["p50", "p99"], time],
];

const RANKINGS = [
  ["calls", "Shards with the most calls", (it) => rate(it.calls_per_s)],
  ["busy", "Shards with the most processor time", (it) => `${Number((100 * it.busy).toPrecision(2))}% of a core`],
  ["size", "Largest shards", (it) => bytes(it.bytes)],
];

function element(tag, className, ...children) {
  const made = Object.assign(document.createElement(tag), { className });
  made.append(...children);
  return made;
}

function graphic(tag, attributes) {
  const made = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  return made;
}

// Shows the characters that would hide or reorder a name, as coraclectl does.
const label = (name) => element("bdi", "", name.replace(/\p{Cf}/gu, (it) => `\\u{${it.codePointAt(0).toString(16)}}`));
const row = (...cells) => element("tr", "", ...cells.map((cell) => element("td", "", cell)));
const axis = (...labels) => element("div", "axis", ...labels.map((label) => element("span", "", label)));

// Redraws a part only when its data has changed, so that selections and tooltips survive.
const drawn = new Map();
function fill(id, items, draw) {
  const state = JSON.stringify(items);
  if (drawn.get(id) !== state) document.getElementById(id).replaceChildren(...items.map(draw));
  drawn.set(id, state);
}

function chart(history, [key, title, names, format]) {
  const minutes = Math.max(1, Math.round((history[0]?.[0] ?? 0) / 60));
  const points = history.filter(([age]) => age <= minutes * 60);
  const top = 1.1 * Math.max(0, ...points.flatMap(([, point]) => point[key]));
  const plot = graphic("svg", { viewBox: "0 0 100 101", preserveAspectRatio: "none", "aria-hidden": true });
  const latest = names.map((name, series) => {
    const steps = points.map(([age, point], at) => {
      const value = point[key][series];
      const pen = points[at - 1]?.[1][key][series] == null ? "M" : "L";
      return value === null ? "" : `${pen}${100 - age / minutes / 0.6} ${100 - (100 * value) / (top || 1)}h0`;
    });
    plot.append(graphic("path", { class: `series-${series}`, d: steps.join("") }));
    const value = points.at(-1)?.[1][key][series];
    return element("b", `series-${series}`, `${name} ${value == null ? "–" : format(value)}`);
  });
  const [above, below] = [axis(top ? format(top) : key === "refused" ? "none" : "idle"), axis(`${minutes} min ago`, "now")];
  return element("section", "", element("h3", "", title), ...latest, above, plot, below);
}

function showProblems(problems) {
  fill("problems", problems, ({ impact, text, advice }) =>
    element("p", impact, element("b", "", text), " ", element("span", "", advice)));
}

function usage(used, limit) {
  return used == null ? "–" : bytes(used) + (limit ? ` of ${bytes(limit)}` : "");
}

function chip(id, title, state = "") {
  const made = Object.assign(element("span", `chip ${state}`, id ?? (state === "unavailable" ? "!" : "?")), { title });
  if (id && state !== "unavailable") made.style.background = NODE_COLOURS[(id - 1) % NODE_COLOURS.length];
  return made;
}

// Links to another node's page, unless that is on the loopback interface of a different machine.
function linkTo(page) {
  const isLoopback = (host) => /^(localhost|127\.|\[::1\])/.test(host);
  if (!page || (isLoopback(page) && !isLoopback(location.host))) return "";
  return Object.assign(element("a", "", "page"), { href: `http://${page}/` });
}

const STATE_STYLES = { up: "healthy", replicated: "healthy", unavailable: "unavailable", down: "unavailable", failed: "unavailable" };

function nodeRow({ id, state, is_drained, caught_up, replicas, lag_entries, leads, memory, disk, address, version, page, is_this }) {
  return row(
    element("span", "", chip(id, `node ${id}`), " ", is_this ? "this page" : linkTo(page)),
    element("b", STATE_STYLES[state] ?? "degraded", is_drained ? `${state}, drained` : state),
    replicas == null ? "–" : `${caught_up} of ${replicas}`,
    lag_entries.toLocaleString("en"),
    leads,
    usage(memory?.used_bytes, memory?.limit_bytes),
    usage(disk?.used_bytes, disk?.limit_bytes),
    address ?? "–",
    version ?? "–",
  );
}

function shardRow({ shard, name, leader, state }) {
  return row(
    shard,
    shard === CATALOG ? element("i", "", "the catalog") : label(name ?? "–"),
    chip(leader, leader ? `node ${leader}` : "no known leader", state),
    element("b", STATE_STYLES[state] ?? "degraded", state.replace("_", "-")),
  );
}

function ranking(top, [key, title, format]) {
  const rows = top[key].map((it) => row(label(it.name ?? `shard ${it.shard}`), label(it.kind), format(it)));
  return element("section", "", element("h3", "", title), rows.length ? element("table", "", ...rows) : axis("none"));
}

function show({ cluster, node, version, problems, health, balancer, members, cores, history }) {
  document.title = `${problems.length ? "⚠ " : ""}${cluster}, node ${node}`;
  fill("cluster", [cluster], String);
  fill("identity", [`seen from node ${node}, Coracle ${version}`], String);
  const { status, summary, nodes, shards, created_shards, omitted_shards, top } = health;
  const headline = `The cluster ${status === "warning" ? "needs attention" : `is ${status}`}.`;
  showProblems([{ impact: `${status} headline`, text: headline, advice: summary }, ...problems]);

  const addresses = new Map(members.map(({ id, address }) => [id, address]));
  fill("members", nodes.map((it) => ({ ...it, address: addresses.get(it.id), is_this: it.id === node })), nodeRow);
  document.getElementById("versions").hidden = !health.has_machine_versions;
  fill("machines", nodes.flatMap(({ id, machines }) => machines.map((it) => ({ id, ...it }))), (it) =>
    row(chip(it.id, `node ${it.id}`), it.supported, it.in_effect, it.replicas, it.shards));
  fill("balancer", balancer ? [balancer] : [], (text) => element("p", "", text));
  document.getElementById("shards").classList.toggle("many", shards.length > LABELLED_SHARDS_MAX);
  fill("shards", shards, ([leader, state], shard) =>
    chip(leader, `shard ${shard}: ${leader ? `node ${leader}` : "no known leader"}, ${state.replace("_", "-")}`, state));
  document.getElementById("fixed").hidden = !shards.length;
  fill("top", RANKINGS.map(([key]) => top[key]), (_, at) => ranking(top, RANKINGS[at]));
  document.getElementById("created").hidden = !created_shards.length;
  fill("named", created_shards, shardRow);
  fill("omitted", omitted_shards ? [omitted_shards] : [], (count) =>
    element("p", "", `And ${count.toLocaleString("en")} more; coraclectl shards --all lists them.`));
  fill("cores", cores, (core) =>
    row(core.core, core.leads, core.in_flight, bytes(core.log_memory_bytes), usage(core.disk_bytes, core.disk_limit_bytes)));
  document.getElementById("charts").replaceChildren(...CHARTS.map((kind) => chart(history, kind)));
}

async function refresh() {
  const response = fetch("overview.json", { signal: AbortSignal.timeout(10000) });
  const overview = await response.then((answer) => answer.json()).catch(() => null);
  setTimeout(refresh, 1000 * (overview?.interval_s ?? 2));
  document.querySelector("main").classList.toggle("outdated", !overview);
  if (overview) return show(overview);
  showProblems([{ impact: "unavailable", text: "This node does not answer.", advice: "Open the page of another node." }]);
}

refresh();
