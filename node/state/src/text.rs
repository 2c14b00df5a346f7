//! Text for terminals and logs. The submodules describe the output: its JSON schemas and its former names.

pub mod deprecated;
#[cfg(any(test, feature = "testing"))]
pub mod markdown;
pub mod placement_names;
pub mod schema;

use std::borrow::Cow;
use std::fmt::{Display, Write as _};

use gossip::id::ProcessType;

/// Makes one word of a command that is shown to users. Adds quotes only if a shell needs them.
pub fn shell_word(text: &str) -> Cow<'_, str> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:".contains(c));
    if is_plain && !text.is_empty() {
        return text.into();
    }
    format!("'{}'", text.replace('\'', r"'\''")).into()
}

/// Returns `text` on one line, with control and direction characters escaped like `\u001b`. Text from other hosts,
/// images and containers could otherwise control the terminal. The escapes use JSON syntax, so escaping a JSON string
/// does not change its value.
pub fn printable(text: &str) -> Cow<'_, str> {
    if !text.contains(is_control) {
        return text.into();
    }
    let mut shown = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            '\t' => shown.push(' '),
            c if is_control(c) => drop(write!(shown, "\\u{:04x}", u32::from(c))),
            c => shown.push(c),
        }
    }
    shown.into()
}

/// The most characters in an error.
const MESSAGE_CHARS_MAX: usize = 2000;

/// Replaces tokens and private keys, which people put in the wrong place by mistake.
pub fn without_secrets(message: &str) -> String {
    let is_token = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    let length = |rest: &str| rest.find(|c| !is_token(c)).unwrap_or(rest.len());
    let mut text = message.to_owned();
    for prefix in ["wr1.", "wr2.", "wr3."] {
        text = without(&text, prefix, "TOKEN", length);
    }
    without(&text, "-----BEGIN PRIVATE KEY-----", "PRIVATE-KEY", |rest| {
        let end = "-----END PRIVATE KEY-----";
        rest.find(end).map_or(rest.len(), |at| at + end.len())
    })
}

/// Makes a message that quotes input fit to show: removes secrets, and cuts a long middle.
pub fn quotable(message: &str) -> String {
    let text = without_secrets(message);
    let length = text.chars().count();
    if length <= MESSAGE_CHARS_MAX {
        return text;
    }
    let (head, tail) = (text.chars().take(200), text.chars().skip(length - 300));
    head.chain(" [cut] ".chars()).chain(tail).collect()
}

/// Replaces each secret that begins with `start` by `name`. `length` measures the rest of the secret.
fn without(text: &str, start: &str, name: &str, length: impl Fn(&str) -> usize) -> String {
    let mut parts = text.split(start);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |shown, rest| match length(rest) {
        // Too short for a secret: a message may explain the format.
        ..16 => shown + start + rest,
        length => shown + name + &rest[length..],
    })
}

/// The environment variables that are UTF-8. No other can be meant for warren.
pub fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// Controls (C0, DEL, C1), line separators, and bidirectional formatting characters (UAX #9).
fn is_control(c: char) -> bool {
    let turns =
        matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    c.is_control() || turns || matches!(c, '\u{2028}' | '\u{2029}')
}

/// A member's display name: `shop/api.web.2`. Networks and apps without a name appear with their ids.
pub fn member_name(
    network: &impl Display,
    app: &impl Display,
    process: &ProcessType,
    ordinal: Option<u32>,
) -> String {
    let ordinal = ordinal.map(|ordinal| format!(".{ordinal}")).unwrap_or_default();
    format!("{network}/{app}.{process}{ordinal}")
}

/// Formats a number followed by `noun`, appending "s" unless the number is 1.
pub fn count(number: usize, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Lists the first few names, and counts the rest.
pub fn some_names(names: impl IntoIterator<Item: Display>) -> String {
    let mut names = names.into_iter();
    let first = Vec::from_iter(names.by_ref().take(8).map(|name| name.to_string())).join(", ");
    match names.count() {
        0 => first,
        rest => format!("{first} and {rest} more"),
    }
}

/// Formats a duration in the largest unit that gives a value of at least 2.
pub fn duration(seconds: u64) -> String {
    let units = [(86_400, "days"), (3_600, "h"), (60, "min")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2 * size).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / size)
}

/// Bytes per second, with a unit.
pub fn rate(bytes: u64) -> String {
    format!("{}/s", size(bytes))
}

/// Bytes, with a unit.
pub fn size(bytes: u64) -> String {
    let units = [(1_000_000_000, "GB"), (1_000_000, "MB"), (1_000, "kB")];
    match units.iter().find(|(size, _)| bytes >= *size) {
        Some((size, unit)) => format!("{:.1} {unit}", bytes as f64 / *size as f64),
        None => format!("{bytes} B"),
    }
}

/// Formats microseconds as milliseconds.
pub fn milliseconds(us: u64) -> String {
    let decimals = usize::from(us < 10_000) + usize::from(us < 1000);
    format!("{:.decimals$} ms", us as f64 / 1000.0)
}

/// What to do if a host does not answer at its UDP port, nor at this TCP port.
pub fn allow_udp(tcp_port: Option<u16>) -> String {
    let udp = "allow that UDP port in its firewall, and as outgoing traffic in this host's network";
    match tcp_port {
        Some(port) => format!("{udp}; or allow TCP {port}, with no proxy that decrypts TLS"),
        None => format!(
            "{udp}; if this network blocks UDP, run `warren up --tcp-port 443` there, and set `gossip.seed_tcp_port = 443` here"
        ),
    }
}

/// What a program has printed, for the middle of a message.
pub fn one_line(output: &[u8]) -> String {
    String::from_utf8_lossy(output).split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_have_readable_units() {
        for (bytes, expected) in [
            (0, "0 B/s"),
            (999, "999 B/s"),
            (1_000, "1.0 kB/s"),
            (1_250_000, "1.2 MB/s"),
            (3_000_000_000, "3.0 GB/s"),
        ] {
            assert_eq!(rate(bytes), expected);
        }
    }

    #[test]
    fn numbers_have_readable_units() {
        assert_eq!((count(0, "host"), count(1, "host")), ("0 hosts".to_owned(), "1 host".to_owned()));
        for (seconds, expected) in [
            (0, "0 s"),
            (119, "119 s"),
            (120, "2 min"),
            (7_200, "2 h"),
            (172_799, "47 h"),
            (172_800, "2 days"),
        ] {
            assert_eq!(duration(seconds), expected);
        }
    }

    #[test]
    fn control_characters_are_escaped() {
        for (text, expected) in [
            ("host-a → 10.240.0.1, zażółć", "host-a → 10.240.0.1, zażółć"),
            ("\x1b]0;title\x07\x1b[2Jx", r"\u001b]0;title\u0007\u001b[2Jx"),
            ("one\r\nstate   ready", r"one\u000d\u000astate   ready"),
            ("\u{9b}31m\u{7f}", r"\u009b31m\u007f"),
            ("a\u{202e}b\u{2069}\u{2028}", r"a\u202eb\u2069\u2028"),
            ("a\tb", "a b"),
        ] {
            assert_eq!(printable(text), expected);
        }
        let value = serde_json::json!({ "name": "\u{9b}\u{202e}\x1b\n" });
        let shown = printable(&value.to_string()).into_owned();
        assert_eq!(serde_json::from_str::<serde_json::Value>(&shown).unwrap(), value);
    }

    #[test]
    fn messages_lose_secrets_and_long_input() {
        let key = "-----BEGIN PRIVATE KEY----- MC4CAQAwBQYDK2VwBCIEI -----END PRIVATE KEY-----";
        for (message, expected) in [
            ("run `sudo warren up wr1.k7QfZk7QfZ-k7QfZ_k7QfZ`", "run `sudo warren up TOKEN`"),
            ("up wr3.k7QfZk7QfZ-k7QfZ_k7QfZ", "up TOKEN"),
            ("up wr2.k7QfZk7QfZ-k7QfZ_k7QfZ", "up TOKEN"),
            ("copy it from `wr1.` on", "copy it from `wr1.` on"),
            (&format!("cannot read {key}: no such file"), "cannot read PRIVATE-KEY: no such file"),
            (&format!("cannot read {}", &key[..50]), "cannot read PRIVATE-KEY"),
        ] {
            assert_eq!(quotable(message), expected);
        }
        let cut = quotable(&format!("host is {}: too long", "é".repeat(100_000)));
        assert!(cut.starts_with("host is é") && cut.ends_with("é: too long") && cut.chars().count() < 600);
    }
}
