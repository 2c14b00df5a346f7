//! Text as people type, paste and save it.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;

use tests::lab::warren;
use tests::{Lab, Outcome, eventually, process, seconds, want};

#[test]
fn files_saved_on_windows_work_and_errors_quote_neither_keys_nor_megabytes() {
    let lab = Lab::new("input-files");
    let host = lab.host("a");
    let (config, key) = (host.write_config(), lab.dir().join("region/a.key"));
    let check = |config: &str, more: &[&str]| {
        let binary = process::warren().display().to_string();
        host.run(&binary, &[&["agent", "--check", "--config", config], more].concat())
    };
    let (path, pem) = (config.to_str().unwrap(), fs::read_to_string(&key).unwrap());
    for file in [&config, &key, &lab.dir().join("region/a.pem")] {
        let text = format!("\u{feff}{}", fs::read_to_string(file).unwrap().replace('\n', "\r\n"));
        fs::write(file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    }
    check(path, &[]).ok();
    let joined = pem.replace('\n', " ");
    fs::write(&key, &joined).unwrap();
    check(path, &[]).ok();

    let [large, long] = ["large.toml", "long.toml"].map(|name| lab.dir().join(name).display().to_string());
    fs::write(&large, "x".repeat(10_000_000)).unwrap();
    fs::write(&long, format!("region = \"{}\"", "X".repeat(900_000))).unwrap();
    let token = format!("wr1.{}", "k7QfZ".repeat(20));
    for (outcome, words) in [
        (check(key.to_str().unwrap(), &[]), "not valid TOML: line 1"),
        (check(path, &["--set", &format!("tls.key={pem}")]), "cannot be read"),
        (check(&large, &[]), "limit of 1 MiB"),
        (check(&long, &[]), "expected 1 to 63 characters"),
        (warren(&["up", "up", &token]), "unexpected argument 'TOKEN'"),
        (warren(&["invite", "--ttl", &"9".repeat(100_000)]), "such as 90m"),
    ] {
        let error = &outcome.stderr;
        assert!(outcome.code != 0 && error.contains(words) && error.len() < 1000, "{error:.1000}");
        assert!(!error.contains(pem.lines().nth(1).unwrap()) && !error.contains(&token), "{error}");
    }
}

#[test]
fn variables_that_are_not_utf8_are_ignored() {
    let lab = Lab::new("input-variables");
    let host = lab.host("a");
    let run = |arguments: &[&str]| {
        let mut command = host.netns().command(&process::warren().display().to_string());
        command.args(arguments).env("LC_NAME", OsStr::from_bytes(b"caf\xe9")).env("CNI_COMMAND", "VERSION");
        Outcome::of(format!("{arguments:?}"), &command.output().unwrap())
    };
    run(&["agent", "--check", "--config", host.write_config().to_str().unwrap()]).ok();
    let plugin = run(&[]);
    assert!(plugin.stdout.contains("cniVersion") && plugin.stderr.is_empty(), "{plugin:?}");
}

#[test]
fn names_may_start_like_ids_and_ports_have_dockers_forms() {
    let lab = Lab::new("input-names");
    let hosts = lab.region(&["a", "b"]);
    let [server, client] = [hosts[0].container("server"), hosts[1].container("client")];
    let attached = server.attach("ap-south", "ap-proxy-0", &["--publish", "3000,53/udp:dns"]).json();
    client.attach("ap-south", "pn-client", &[]).ok();
    eventually(seconds(10), "the name resolves on the other host", || {
        let found = client.addresses("ap-proxy-0");
        want(found.len() == 1 && attached["address"] == found[0].to_string(), found)
    });
    let members = hosts[1].warren(&["ps", "--all", "-o", "json"]).ok().stdout.clone();
    assert!(["ap-south", "tcp/3000", "udp/53:dns"].iter().all(|word| members.contains(word)), "{members}");
}
