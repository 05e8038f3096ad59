//! A load test of a state machine that counts words. Run it with `--help` to see the options.

use std::collections::BTreeMap;

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct WordCount(BTreeMap<String, u64>);

impl coracle::typed::Machine for WordCount {
    type Command = String;
    type Query = String;
    type Reply = u64;
    type Error = ();

    fn apply(&mut self, text: String) -> Result<u64, ()> {
        for word in text.split(' ') {
            *self.0.entry(word.to_lowercase()).or_default() += 1;
        }
        Ok(self.0.len() as u64)
    }

    fn query(&self, word: String) -> Result<u64, ()> {
        self.0.get(&word).copied().ok_or(())
    }
}

fn main() -> std::process::ExitCode {
    let text = "To be or not to be that is the question ".repeat(10);
    coracle_bench::run_typed::<WordCount>(|next| format!("{text}{}", next.number % 1000))
}
