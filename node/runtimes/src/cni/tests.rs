//! Tests of the CNI plugin that need no agent.

use super::*;

fn call(config: &str, environment: &[(&str, &str)]) -> Invocation {
    let environment = environment.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
    Invocation { config: super::config(config, &environment).unwrap(), environment }
}

fn attached() -> AttachResponse {
    serde_json::from_value(json!({
        "member": "00000000000000aa", "container": "cni-c1", "network": "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c",
        "app": "ap-a71da13f-7c70-4c00-a644-eee8558d8053", "type": "web", "ordinal": 1, "address": "10.240.0.5",
        "address6": null, "mac": "02:00:00:00:00:01", "public_key": "", "ifname": "wg0", "mtu": 1390, "vni": 7,
        "subnet": "10.240.0.0/22", "names": [], "applied": [], "missing": [], "env": {},
        "dns": { "nameserver": "127.240.0.53", "fallbacks": ["192.0.2.53"], "search": [], "options": ["edns0"] },
    }))
    .unwrap()
}

#[test]
fn results_use_the_requested_version() {
    for version in VERSIONS {
        let config = format!(r#"{{"cniVersion":"{version}","network":"pn-x"}}"#);
        let result = call(&config, &[("CNI_NETNS", "/run/netns/x")]).result(&attached());
        assert_eq!(result["cniVersion"], version);
        assert_eq!(result["ips"][0]["address"], "10.240.0.5/32");
        assert_eq!(result["ips"][0]["version"].is_string(), version.starts_with('0'), "{version}");
        assert_eq!(result["interfaces"][0]["sandbox"], "/run/netns/x");
        assert_eq!(result["dns"]["nameservers"], json!(["127.240.0.53", "192.0.2.53"]));
    }
}

#[test]
fn a_chained_result_keeps_the_previous_result_and_adds_no_address() {
    let before = json!({
        "cniVersion": "1.0.0", "interfaces": [{ "name": "eth0", "sandbox": "/run/netns/x" }],
        "ips": [{ "address": "10.88.0.5/16", "interface": 0 }], "routes": [{ "dst": "0.0.0.0/0" }], "dns": {},
    });
    let config = json!({ "cniVersion": "1.0.0", "prevResult": before }).to_string();
    let result = call(&config, &[("CNI_NETNS", "/run/netns/x")]).result(&attached());
    assert_eq!((&result["ips"], &result["routes"]), (&before["ips"], &before["routes"]));
    assert_eq!(result["interfaces"][0], before["interfaces"][0]);
    assert_eq!(result["interfaces"][1]["name"], "wg0");
}

#[test]
fn nomad_variables_describe_a_member() {
    const AP: &str = "ap-a71da13f-7c70-4c00-a644-eee8558d8053";
    let of = |config: &str, more: &str| {
        let arguments = format!(
            "IgnoreUnknown=true;NOMAD_ALLOC_ID=7cd08c6c-86c8-0bfa-f7ca-338466447711;NOMAD_GROUP_NAME=worker;\
             NOMAD_JOB_ID={AP};NOMAD_NAMESPACE=default;NOMAD_REGION=global{more}"
        );
        call(config, &[("CNI_ARGS", &arguments)]).options()
    };
    let (app, worker) = (AP.parse::<IdOrName<AppId>>().unwrap(), "worker".parse::<ProcessType>().unwrap());
    let expected = MemberOptions { balance: None, app, process: worker.clone(), ordinal: None, index: None };
    assert_eq!(of("{}", "").unwrap(), expected);
    assert_eq!(of("{}", ";NOMAD_ALLOC_INDEX=0").unwrap(), MemberOptions { index: Some(1), ..expected });
    let other = "ap-5c1ad8a5-5d2c-4ab2-8a0d-7f2f0f5e9f10";
    let given = of("{}", &format!(";WARREN_APP={other};WARREN_TYPE=web;WARREN_ORDINAL=7")).unwrap();
    assert_eq!(
        (given.app.to_string().as_str(), given.process.as_str(), given.ordinal),
        (other, "web", Some(7))
    );
    let configured = of(&format!(r#"{{"app":"{other}","processType":"web"}}"#), "").unwrap();
    assert_eq!((configured.app.to_string().as_str(), configured.process), (other, worker));
    let pod = call("{}", &[("CNI_ARGS", "IgnoreUnknown=1;K8S_POD_NAME=front")]).options().unwrap();
    assert_eq!((pod.app.to_string().as_str(), pod.process.as_str()), ("front", "web"));
}

#[test]
fn errors_use_the_codes_of_the_specification() {
    let none = super::config("{", &BTreeMap::new()).unwrap_err();
    assert_eq!(none.code, UNDECODABLE);
    for (config, environment, code) in [
        (r#"{"cniVersion":"1.0.0"}"#, vec![], BAD_ENVIRONMENT),
        (r#"{"cniVersion":"0.2.0"}"#, vec![("CNI_COMMAND", "ADD")], UNSUPPORTED_VERSION),
        (r#"{"cniVersion":"1.0.0"}"#, vec![("CNI_COMMAND", "JUMP")], BAD_ENVIRONMENT),
        (r#"{"cniVersion":"1.0.0"}"#, vec![("CNI_COMMAND", "DEL")], BAD_CONFIG),
        (r#"{"cniVersion":"1.0.0","network":"pn-1"}"#, vec![("CNI_COMMAND", "ADD")], BAD_CONFIG),
        (r#"{"cniVersion":"1.1.0","name":"shop"}"#, vec![("CNI_COMMAND", "GC")], BAD_CONFIG),
    ] {
        let error = call(config, &environment).answer().unwrap_err();
        assert_eq!(error.code, code, "{config} {environment:?}: {}", error.message);
    }
}

#[test]
fn a_pod_without_the_annotation_needs_no_agent() {
    let before = json!({ "cniVersion": "1.1.0", "ips": [{ "address": "10.244.0.5/24" }] });
    for annotations in [Value::Null, json!({ "warren.app": "!", "warren.network": "" })] {
        let config = json!({
            "cniVersion": "1.1.0", "orchestrator": "kubernetes", "socket": "/nowhere", "prevResult": before,
            "runtimeConfig": { "io.kubernetes.cri.pod-annotations": annotations },
        });
        for command in ["ADD", "CHECK", "DEL", "GC", "STATUS"] {
            let answer =
                call(&config.to_string(), &[("CNI_COMMAND", command), ("CNI_CONTAINERID", "c")]).answer();
            assert_eq!(answer.unwrap(), (command == "ADD").then(|| before.clone()), "{command}");
        }
    }
}
