//! The results of `warren` commands.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::process::Output;

use serde_json::Value;

/// The exit code and output of a command.
#[derive(Debug, Clone)]
pub struct Outcome {
    /// The command line, for assertion messages.
    pub command: String,
    /// The exit code; 128 + N after signal N.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Outcome {
    /// Converts the output of a finished process.
    pub fn of(command: String, output: &Output) -> Outcome {
        use std::os::unix::process::ExitStatusExt as _;
        let code = output.status.code().unwrap_or_else(|| 128 + output.status.signal().unwrap_or(0));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Outcome { command, code, stdout: text(&output.stdout), stderr: text(&output.stderr) }
    }

    /// Panics unless the command succeeded.
    #[track_caller]
    pub fn ok(&self) -> &Outcome {
        assert_eq!(self.code, 0, "`{}` failed: {}{}", self.command, self.stderr, self.stdout);
        self
    }

    /// Asserts that the command failed with this exit code, did not panic, and printed each of `words` to stderr.
    #[track_caller]
    pub fn refused(&self, code: i32, words: &[&str]) -> &Outcome {
        assert_eq!(self.code, code, "`{}`: {}{}", self.command, self.stderr, self.stdout);
        assert!(!self.stderr.contains("panicked"), "`{}`: {}", self.command, self.stderr);
        for word in words {
            assert!(self.stderr.contains(word), "`{}` did not print {word:?}: {}", self.command, self.stderr);
        }
        self
    }

    /// Standard output as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        self.ok();
        serde_json::from_str(&self.stdout)
            .unwrap_or_else(|e| panic!("`{}` printed no JSON ({e}): {}", self.command, self.stdout))
    }

    /// Parses standard output as a JSON array.
    #[track_caller]
    pub fn rows(&self) -> Vec<Value> {
        self.json().as_array().unwrap_or_else(|| panic!("`{}` printed no array", self.command)).clone()
    }

    /// The token that a successful `warren up` or `warren invite` has printed.
    #[track_caller]
    pub fn token(&self) -> String {
        let token = self
            .ok()
            .stdout
            .split_whitespace()
            .find(|word| ["wr1.", "wr2.", "wr3."].iter().any(|prefix| word.starts_with(prefix)));
        token.unwrap_or_else(|| panic!("no token in {}", self.stdout)).to_owned()
    }
}

/// The result of an attach.
#[derive(Debug, Clone)]
pub struct Attached {
    /// The member's id.
    pub member: String,
    /// Its network.
    pub network: String,
    /// Its address.
    pub address: Ipv4Addr,
    /// Its IPv6 unique local address.
    pub address6: Option<Ipv6Addr>,
    /// Its interface in the container.
    pub ifname: String,
    /// MTU of the interface, in bytes.
    pub mtu: usize,
    /// Its MAC address on the overlay.
    pub mac: String,
    /// Its ordinal.
    pub ordinal: Option<u64>,
    /// Its DNS names.
    pub names: Vec<String>,
    /// The network's other hosts that did not confirm the member in time.
    pub missing: Vec<String>,
    /// The complete response.
    pub json: Value,
}

impl From<Value> for Attached {
    fn from(json: Value) -> Attached {
        let text = |key: &str| json[key].as_str().unwrap_or_else(|| panic!("no {key} in {json}")).to_owned();
        let list = |key: &str| {
            let values = json[key].as_array().unwrap_or_else(|| panic!("no {key} in {json}"));
            values.iter().filter_map(|v| v.as_str().map(str::to_owned)).collect()
        };
        Attached {
            member: text("member"),
            network: text("network"),
            address: text("address").parse().expect("an IPv4 address"),
            address6: json["address6"].as_str().map(|a| a.parse().expect("an IPv6 address")),
            ifname: text("ifname"),
            mtu: json["mtu"].as_u64().expect("an MTU") as usize,
            mac: text("mac"),
            ordinal: json["ordinal"].as_u64(),
            names: list("names"),
            missing: list("missing"),
            json,
        }
    }
}
