//! What programs for release 0.1.0 do with container runtimes.

use std::fs;

use serde_json::json;
use tests::ids::{AP, PN, name};
use tests::programs::docker::IMAGE;
use tests::{Lab, eventually, process, seconds, want};

use super::shop::{Shop, words};

#[test]
fn docker_sync_and_docker_args_attach_a_container() {
    let lab = Lab::new("sync");
    let shop = Shop::start(&lab, &[]);
    let options =
        format!("--docker-host unix://{} --driver {}", shop.docker.socket().display(), shop.docker.driver());
    let warren = |line: &str| shop.host.warren(&words(&format!("{line} {options}")));
    let ask = format!("docker-args --network {PN} --app {AP} --type api --ordinal 7");
    assert!(warren(&ask).stderr.contains(&format!("run `warren docker sync {PN}`")));
    assert_eq!(warren(&format!("docker sync {PN} -o json")).json(), json!([PN]));
    assert_eq!(warren(&format!("docker sync {PN} -o json")).json(), json!([]));

    let flags = warren(&ask).ok().stdout.clone();
    shop.run(&format!("run -d --stop-signal KILL {flags} {IMAGE} sleep 100000")).ok();
    let (client, _) = shop.other.web();
    eventually(seconds(10), "the container has its numbered name", || {
        let addresses = client.addresses(&name(&format!("7.api.{AP}"), PN));
        want(addresses.len() == 1, addresses)
    });
}

#[test]
fn the_hook_warns_that_it_ignores_the_network_in_the_environment() {
    let bundle = tempfile::tempdir().unwrap();
    let state =
        json!({ "ociVersion": "1.0.2", "id": "c", "status": "creating", "pid": 1, "bundle": bundle.path() });
    fs::write(bundle.path().join("state.json"), state.to_string()).unwrap();
    for (variable, is_ignored) in [("WARREN_NETWORK_ID", true), ("OTHER", false)] {
        let config = json!({ "process": { "env": [format!("{variable}={PN}")] } });
        fs::write(bundle.path().join("config.json"), config.to_string()).unwrap();
        let mut hook = process::command(&process::warren().display().to_string(), process::Place::New);
        hook.arg("--socket").arg(bundle.path().join("none.sock")).arg("hook");
        let output = hook.stdin(fs::File::open(bundle.path().join("state.json")).unwrap()).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{errors}");
        assert_eq!(errors.contains("WARREN_NETWORK_ID is ignored"), is_ignored, "{errors}");
    }
}
