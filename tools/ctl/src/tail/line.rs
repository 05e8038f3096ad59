//! Formats a command as one line, for people or as JSON.

use coracle::ShardId;
use coracle::logs::HistoryId;
use serde_json::{Value, json};

/// Returns `payload` as text that cannot affect a terminal. Backslashes, characters that are not
/// printable, and bytes that are not UTF-8 are escaped.
pub(super) fn escape(payload: &[u8]) -> String {
    let mut text = String::with_capacity(payload.len());
    for chunk in payload.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' | '\'' => text.push(character),
                '\0'..='\x7f' => text.extend((character as u8).escape_ascii().map(char::from)),
                _ => text.extend(character.escape_debug()),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

pub(super) fn json(shard: ShardId, history: HistoryId, index: u64, payload: &[u8]) -> Value {
    let mut line = json!({"shard": shard.0, "index": index, "bytes": payload.len()});
    if history != HistoryId::default() {
        // A string, because many parsers round numbers of this size.
        line["history"] = history.0.to_string().into();
    }
    match str::from_utf8(payload) {
        Ok(text) => line["text"] = text.into(),
        Err(_) => line["hex"] = hex::encode(payload).into(),
    }
    line
}
