//! Every host accepts network and app names wherever it accepts ids.

use serde_json::json;
use tests::ids::AP;
use tests::{Container, Lab, eventually, seconds, want};

/// Attaches a container with the given arguments, without adding a network or app.
#[track_caller]
fn attach(container: &Container, args: &[&str]) -> serde_json::Value {
    container.attach_with(args).json()
}

#[test]
fn a_name_is_accepted_and_shown_wherever_an_id_is() {
    let lab = Lab::new("network-names");
    let hosts = lab.region(&["a", "b"]);
    let [a, b] = &hosts[..] else { unreachable!() };
    let created = a.warren(&["network", "create", "shop", "-o", "json"]).json();
    let id = created["network"].as_str().expect("the network has an id").to_owned();
    assert_eq!(created["name"], "shop");
    assert_ne!(
        created["subnet"], "10.240.0.0/22",
        "the default subnet is reserved for networks created by id"
    );

    // Only the network is required.
    let (api, worker) = (a.container("api"), b.container("worker-1"));
    let member = attach(&api, &["--network", "shop"]);
    assert_eq!(
        (&member["network"], &member["app_name"], &member["type"]),
        (&json!(id), &json!("api"), &json!("web"))
    );
    assert_eq!(member["short_names"][2], "api.shop.internal");
    attach(&worker, &["--network", &id, "--app", "api", "--type", "worker"]);
    eventually(seconds(5), "both hosts list both members by name", || {
        let shown = [a, b].map(|host| host.warren(&["ps", "--all", "--network", "shop"]).ok().stdout.clone());
        let has_both =
            |text: &String| text.contains(" shop/api.web.1 ") && text.contains(" shop/api.worker.1 ");
        want(shown.iter().all(has_both) && !shown[0].contains("pn-"), shown)
    });
    let wide = b.warren(&["ps", "--all", "-o", "wide"]).ok().stdout.clone();
    assert!(wide.contains(&id) && wide.contains("APP ID"), "{wide}");
    for (args, shown) in [
        (vec!["network", "ls"], "shop "),
        (vec!["network", "inspect", "shop"], &*id),
        (vec!["status"], "addresses  shop: "),
        (vec!["top", "--once"], " shop/api.worker.1 "),
        (vec!["metrics"], "warren_members{network=\"shop\"} 1"),
        (vec!["network", "update", "shop", "--forward", "off"], "forward    off"),
        (vec!["dns", "ls"], "\n1.worker.api.shop.internal "),
        (vec!["dns", "ls", "-o", "wide"], &*id),
        (vec!["explain", "shop/api.worker.1", "api"], " 1.web.api.shop.internal\n"),
        (vec!["events"], "shop: "),
    ] {
        let outcome = b.warren(&args);
        assert!(outcome.ok().stdout.contains(shown), "{args:?}: {}", outcome.stdout);
    }

    // The log also shows names instead of ids.
    worker.netns().run("ip link set wg0 down");
    eventually(seconds(45), "the repair is logged", || {
        want(b.log().contains(r#"network="shop" container="worker-1""#), b.log())
    });
    assert!(!b.log().contains(&id), "{}", b.log());

    // A container can join several named networks.
    attach(&api, &["--network", "test", "--app", AP]);
    let ended = a.warren(&["ps"]).ok().stdout.clone();
    assert!(ended.contains(&format!(" test/{AP}.web.1 ")), "{ended}");

    // Errors use the name that the user typed.
    a.warren(&["network", "rm", "shop"]).refused(6, &["shop has 2 members", "--network shop"]);
    a.warren(&["network", "inspect", "shot"]).refused(4, &["network shot not found"]);
    a.warren(&["network", "create", "Shop"]).refused(2, &["\"Shop\"", "a-z"]);
    a.warren(&["network", "create", "pn-ad0fd6a1-1"]).refused(2, &["pn-<uuid>"]);
    a.container("2048").attach_with(&["--network", "shop"]).refused(2, &["2048 has no app", "--app"]);
    for (container, network) in [(&api, "shop"), (&api, "test"), (&worker, "shop")] {
        container.detach(network).ok();
    }
    a.warren(&["network", "rm", "shop"]).ok();
    lab.assert_clean();
}
