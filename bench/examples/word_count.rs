//! A load test of a state machine that counts words. Run it with `--help` to see the options.

use std::collections::BTreeMap;

use coracle::{App, Context, Kind, Machine, Shard, Tables};

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct WordCount(BTreeMap<String, u64>);

impl Machine for WordCount {
    type Command = String;
    type Query = String;
    type Reply = u64;
    type Error = ();

    #[inline(never)] // so that flame graphs name it
    fn apply(&mut self, _: &mut Context<Self>, text: String) -> Result<u64, ()> {
        for word in text.split(' ') {
            *self.0.entry(word.to_lowercase()).or_default() += 1;
        }
        Ok(self.0.len() as u64)
    }

    fn query(&self, _: &Tables, word: String) -> Result<u64, ()> {
        self.0.get(&word).copied().ok_or(())
    }
}

fn main() -> std::process::ExitCode {
    let text = "To be or not to be that is the question ".repeat(10);
    let app = App::new().kind("words", Kind::of::<WordCount>());
    coracle_bench::run_app(
        &app,
        "words",
        |shard: &Shard<WordCount>, next| shard.write(&format!("{text}{}", next.number % 1000)),
        |shard, next| shard.read(&(next.number % 1000).to_string()),
    )
}
