//! Splits an ACL file into lines and words.

use crate::resp::inline_word;

const QUOTES: [char; 2] = ['"', '\''];

/// Returns the lines that are neither blank nor comments, with their numbers.
pub(super) fn lines(file: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = file.lines().flat_map(|line| line.trim_end_matches('\r').split('\r'));
    (1..).zip(lines.map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Splits a line into words. The line may have the form `1) "user ..."`, in which `redis-cli` shows
/// the reply to `ACL LIST`.
pub(super) fn words(line: &str) -> Result<Vec<String>, &'static str> {
    let line =
        line.trim_start_matches(|c: char| c.is_ascii_digit()).strip_prefix(") ").unwrap_or(line);
    let words = split(line)?;
    Ok(match &words[..] {
        [whole] => whole.split_whitespace().map(str::to_owned).collect(),
        _ => words,
    })
}

/// Splits at spaces, except within a word that begins with a quote. Any other quote is an ordinary
/// character, because `ACL SAVE` does not escape quotes.
fn split(mut rest: &str) -> Result<Vec<String>, &'static str> {
    let mut words = Vec::new();
    while let Some(plain) = rest.split_whitespace().next() {
        rest = rest.trim_start();
        if plain.starts_with(QUOTES) {
            let mut word = Vec::new();
            let after = inline_word(rest.as_bytes(), &mut word)
                .ok_or("a word that begins with a quote must end with the same quote")?;
            words.push(String::from_utf8(word).map_err(|_| "a quoted word is not UTF-8")?);
            rest = &rest[rest.len() - after.len()..];
        } else {
            words.push(plain.to_owned());
            rest = &rest[plain.len()..];
        }
    }
    Ok(words)
}

/// Returns advice if a password or key pattern begins with a quote, which is rarely intended.
pub(super) fn advice_on_quotes(words: &[String]) -> Option<&'static str> {
    let is_quoted =
        |word: &String| word.strip_prefix(['>', '~']).is_some_and(|rest| rest.starts_with(QUOTES));
    words.iter().any(is_quoted).then_some(
        "a quote after > or ~ is part of the password or pattern; quote the whole rule instead, as \
         in \">two words\"",
    )
}
