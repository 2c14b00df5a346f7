use anyhow::Context as _;

use super::*;

const MINIMAL: &str = r#"
        region = "osc-fr1"
        host = "host-a"
        [gossip]
        listen = "192.0.2.1:7946"
        [tls]
        ca = "ca.pem"
        cert = "/etc/x/host.pem"
        key = "host.key"
    "#;

fn load(text: &str, environment: &[(&str, &str)], flags: &[(&str, &str)]) -> anyhow::Result<Config> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.toml");
    std::fs::write(&path, text).unwrap();
    let own = |(k, v): &(&str, &str)| (k.to_string(), v.to_string());
    let flags: Vec<_> = flags.iter().map(own).collect();
    Config::load(Some(&path), environment.iter().map(own), &flags, &|_, seeds| {
        seeds.first().context("no default route")?;
        Ok("192.0.2.7".parse()?)
    })
}

#[test]
fn a_minimal_file_gets_defaults() {
    let config = load(MINIMAL, &[], &[]).unwrap();
    assert_eq!(config.gossip.advertise, config.gossip.listen);
    assert_eq!(config.underlay.address.to_string(), "192.0.2.1");
    assert_eq!(config.underlay.vxlan_port, 4789);
    assert_eq!(config.dns.listener().to_string(), "127.240.0.53:61053");
    assert_eq!(config.http.to_string(), "127.0.0.1:9479");
    assert_eq!(config.socket(), Path::new("/run/warren/warren.sock"));
    assert_eq!(config.watch, [Path::new("/var/run/docker.sock"), Path::new("/run/podman/podman.sock")]);
    assert!(config.tls.ca.is_absolute(), "relative paths are resolved against the file's directory");
    assert_eq!(config.tls.cert, Path::new("/etc/x/host.pem"));
}

#[test]
fn addresses_can_be_ipv4_or_ipv6() {
    let flags =
        [("gossip.listen", "[2001:db8::1]:7946"), ("gossip.seeds", "[2001:db8::2]:7946,b.example:7946")];
    let config = load(MINIMAL, &[], &flags).unwrap();
    assert_eq!(config.underlay.address.to_string(), "2001:db8::1");
    assert_eq!(config.gossip.seeds.len(), 2);
    // Listens on all addresses, advertises one of them, and uses another one for tunnels.
    let any = [
        ("gossip.listen", "[::]:7946"),
        ("gossip.advertise", "[2001:db8::1]:7946"),
        ("underlay.address", "192.0.2.1"),
    ];
    assert!(load(MINIMAL, &[], &any).unwrap().underlay.address.is_ipv4());
}

#[test]
fn an_address_that_is_not_configured_is_found() {
    let text = MINIMAL.replace("listen = \"192.0.2.1:7946\"", "seeds = [\"192.0.2.2:7946\"]");
    let config = load(&text, &[], &[]).unwrap();
    assert_eq!(config.gossip.listen.to_string(), "192.0.2.7:7946");
    assert_eq!(config.gossip.advertise, config.gossip.listen);
    assert_eq!((config.underlay.address, config.underlay.address_key), (config.gossip.listen.ip(), None));
    // A wildcard address with a custom port does not set the underlay address.
    let config = load(&text, &[], &[("gossip.listen", "0.0.0.0:7000")]).unwrap();
    assert_eq!(config.gossip.advertise.to_string(), "192.0.2.7:7000");
    assert_eq!(config.underlay.address_key, None);
    // Each of these keys sets the underlay address.
    for (key, value, listen) in [
        ("underlay.address", "192.0.2.8", "192.0.2.8:7946"),
        ("gossip.advertise", "192.0.2.8:7946", "192.0.2.8:7946"),
        ("gossip.listen", "192.0.2.8:7000", "192.0.2.8:7000"),
    ] {
        let config = load(&text, &[], &[(key, value)]).unwrap();
        assert_eq!(config.gossip.listen.to_string(), listen, "{key}");
        assert_eq!(config.underlay.address.to_string(), "192.0.2.8", "{key}");
        assert_eq!(config.underlay.address_key, Some(key));
    }
    // The gossip section is optional.
    let alone = MINIMAL.replace("[gossip]\n        listen = \"192.0.2.1:7946\"", "");
    assert!(load(&alone, &[], &[]).unwrap_err().to_string().contains("no default route"));
}

#[test]
fn flags_override_environment_variables_which_override_the_file() {
    let environment = [("WARREN_HOST", "host-e"), ("WARREN_GOSSIP_SEEDS", "192.0.2.2:7946, b.example:7946")];
    let config = load(MINIMAL, &environment, &[("host", "host-f"), ("dns.ttl_s", "7")]).unwrap();
    assert_eq!(config.host.as_str(), "host-f");
    assert_eq!(config.gossip.seeds, ["192.0.2.2:7946", "b.example:7946"]);
    assert_eq!(config.dns.ttl_s, 7);
}

#[test]
fn variables_of_containers_are_not_configuration() {
    assert!(load(MINIMAL, &[("WARREN_NETWORK_ID", "pn-x"), ("WARREN_SOCKET", "/x")], &[]).is_ok());
}

#[test]
fn errors_say_what_is_expected() {
    let cases: &[(&str, &str, &str)] = &[
        ("", "regoin = \"x\"", "did you mean `region`"),
        ("", "[gossip]\nlisten = \"192.0.2.1:1\"\nsead = []", "did you mean `seeds`"),
        ("region = \"osc-fr1\"", "region = \"Fr 1\"", "a-z, 0-9"),
        ("192.0.2.1:7946", "0.0.0.0:7946", "no default route"),
        ("[tls]", "advertise = \"0.0.0.0:7946\"\n[tls]", "gossip.advertise"),
        ("192.0.2.1:7946", "nonsense", "invalid socket address"),
        ("[tls]", "seeds = [\"b:0\"]\n[tls]", "not an address or a name"),
        ("[tls]", "seeds = [\"udp://b:7946\"]\n[tls]", "not an address or a name"),
        ("[tls]", "seeds = [\"192.0.2.300\"]\n[tls]", "not an address or a name"),
        ("[tls]", "[underlay]\nvxlan_port = 0\n[tls]", "1 to 65535"),
        ("[tls]", "[underlay]\nvxlan_port = 7946\n[tls]", "the port of gossip.listen"),
        ("[tls]", "[underlay]\nmtu = 576\n[tls]", "1280 to 65536"),
        ("[tls]", "[underlay]\npublic = \"2001:db8::1\"\n[tls]", "the family of 192.0.2.1"),
        ("[tls]", "[dns]\nupstreams = [\"dns.example\"]\n[tls]", "\"dns.example\": expected an IP address"),
        ("[tls]", "[dns]\nupstreams = [53]\n[tls]", "expected a string"),
        ("[tls]", "interval_ms = 1\n[tls]", "20 to 60000"),
        ("[tls]", "advertise = \"[2001:db8::1]:1\"\n[tls]", "different address families"),
        ("[tls]", "seeds = [\"[2001:db8::1]:1\"]\n[tls]", "expected an IPv4"),
        ("[tls]", "[underlay]\naddress = \"fe80::1\"\n[tls]", "underlay.address"),
        ("[tls]", "[dns]\nlisten = \"10.0.0.1\"\n[tls]", "127.0.0.0/8"),
        ("[tls]", "[tls]\nlifetime_s = 5", "10 to 315360000"),
        ("[tls]", "[wireguard]\nbackend = \"fast\"\n[tls]", "unknown variant"),
        ("[tls]", "[wireguard]\nthreads = 0\n[tls]", "1 to 64"),
        ("[tls]", "[wireguard]\nthreads = 65\n[tls]", "1 to 64"),
        ("[tls]", "[wireguard]\nrotate_keys_h = 0\n[tls]", "1 to 87600"),
        ("[tls]", "[tls", "not valid TOML"),
    ];
    for (old, new, expected) in cases {
        let text = if old.is_empty() { format!("{new}\n{MINIMAL}") } else { MINIMAL.replace(old, new) };
        // Replace the existing `[gossip]` section, because the TOML parser rejects duplicate sections.
        let text = if new.starts_with("[gossip]") {
            MINIMAL.replace("[gossip]\n        listen = \"192.0.2.1:7946\"", new)
        } else {
            text
        };
        let error = format!("{:#}", load(&text, &[], &[]).unwrap_err());
        assert!(error.contains(expected), "{new:?} gave {error:?}, expected {expected:?}");
    }
}

#[test]
fn the_file_of_the_config_flag_must_exist() {
    let error = Config::load(Some(Path::new("/nonexistent/agent.toml")), std::iter::empty(), &[], &|_, _| {
        unreachable!("the file is read first")
    })
    .unwrap_err();
    assert!(error.to_string().contains("--config"));
}

#[test]
fn a_public_address_is_published_and_the_local_one_is_bound() {
    let text = MINIMAL.replace("listen = \"192.0.2.1:7946\"", "seeds = [\"198.51.100.2\"]");
    let config = load(&text, &[], &[("underlay.public", "203.0.113.7")]).unwrap();
    let addresses = [config.gossip.listen, config.gossip.advertise, config.underlay.published()];
    assert_eq!(addresses.map(|a| a.to_string()), ["192.0.2.7:7946", "203.0.113.7:7946", "203.0.113.7:4789"]);
}

#[test]
fn seeds_and_upstreams_are_accepted_in_ordinary_forms() {
    for list in [
        r#"["192.0.2.2:7946", "b.example:7946"]"#,
        r#"["192.0.2.2", "b.example"]"#,
        r#"["192.0.2.2:7946,b.example:7946"]"#,
        r#"" 192.0.2.2, b.example:7946 ""#,
        r#""192.0.2.2 b.example""#,
    ] {
        let config = load(&MINIMAL.replace("[tls]", &format!("seeds = {list}\n[tls]")), &[], &[]).unwrap();
        assert_eq!(config.gossip.seeds, ["192.0.2.2:7946", "b.example:7946"], "{list}");
    }
    let flags = [
        ("gossip.listen", "[2001:db8::1]:7946"),
        ("gossip.seeds", "2001:db8::2,[2001:db8::3]"),
        ("dns.upstreams", "192.0.2.53 [2001:db8::53]:5353"),
    ];
    let config = load(MINIMAL, &[], &flags).unwrap();
    assert_eq!(config.gossip.seeds, ["[2001:db8::2]:7946", "[2001:db8::3]:7946"]);
    let upstreams = ["192.0.2.53:53", "[2001:db8::53]:5353"].map(|upstream| upstream.parse().unwrap());
    assert_eq!(config.dns.upstreams.unwrap(), upstreams);
}

#[test]
fn a_name_of_digits_is_text_in_a_variable() {
    let config = load(MINIMAL, &[("WARREN_HOST", "1001"), ("WARREN_REGION", "2026-12-26")], &[]).unwrap();
    assert_eq!((config.host.as_str(), config.region.as_str()), ("1001", "2026-12-26"));
}

#[test]
fn only_a_changed_setting_counts_as_a_change_of_the_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), MINIMAL).unwrap();
    let config = Config::load(Some(file.path()), std::iter::empty(), &[], &|_, _| unreachable!()).unwrap();
    for (added, is_changed) in [("# a comment", false), ("lifetime_s = 60", true), ("[broken", true)] {
        std::fs::write(file.path(), format!("{MINIMAL}\n{added}")).unwrap();
        assert_eq!(config.changed_file().is_some(), is_changed, "{added}");
    }
}
