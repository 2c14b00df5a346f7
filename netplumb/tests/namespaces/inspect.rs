//! Inspecting a container before it is attached.

use netplumb::{Error, Kernel as _, NetnsSource};

use crate::lab::{Host, Space};

#[tokio::test]
async fn a_container_can_be_inspected_by_pid() {
    let host = Host::new();
    let space = Space::new();
    let mut child = space.enter(|| std::process::Command::new("sleep").arg("60").spawn().unwrap());
    let source = |inode| NetnsSource::Pid { pid: child.id(), inode };
    let seen = host.kernel.inspect_container(&source(None)).await.unwrap();
    assert_eq!(seen.netns.cookie, space.netns().cookie);
    assert_eq!(host.kernel.inspect_container(&source(Some(seen.inode))).await.unwrap(), seen);
    let other = host.kernel.inspect_container(&source(Some(seen.inode + 1))).await;
    std::assert_matches!(other, Err(Error::NetnsRecycled(_)));
    let source = source(None);
    child.kill().unwrap();
    child.wait().unwrap();
    std::assert_matches!(host.kernel.inspect_container(&source).await, Err(Error::ProcessGone(_)));
}

/// Docker renames the interface while its container is inspected.
#[tokio::test(flavor = "multi_thread")]
async fn a_route_belongs_to_an_interface_under_its_final_name() {
    let (host, space) = (Host::new(), Space::new());
    let source = NetnsSource::Path(space.path());
    let container = "ip link add wh0 type veth peer wh1; ip -batch - <<'END'
link set wh0 name wg0
addr add 10.9.0.1/32 dev wg0
link set wg0 up
route add 10.9.0.0/24 dev wg0
END
sleep 0.1; [ $i = 20 ] || ip link del wg0";
    // Add many routes that the kernel lists before the interface's route. They slow the dump enough for the rename to
    // happen during it.
    space.run(
        "seq 0 49999 | awk '{ printf \"route add 10.8.%d.%d dev lo\\n\", $1 / 256, $1 % 256 }' | ip -batch -",
    );
    let mut devices = std::collections::BTreeSet::new();
    std::thread::scope(|scope| {
        let run = scope.spawn(|| space.run(&format!("for i in $(seq 20); do {container}\ndone")));
        let mut is_last = false;
        while !is_last {
            // Inspect once more after the script ends. On a busy machine, that may be the only inspection that finds
            // the interface with its route.
            is_last = run.is_finished();
            let inspected = host.kernel.inspect_container(&source);
            let seen = tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(inspected));
            devices.extend(seen.unwrap().routes.into_iter().filter_map(|route| route.device));
            devices.remove("lo");
        }
    });
    assert_eq!(devices.into_iter().collect::<Vec<_>>(), ["wg0"]);
}

#[tokio::test]
async fn the_hosts_own_namespace_is_recognized() {
    let host = Host::new();
    let own = NetnsSource::Path(host.space.path());
    assert!(host.kernel.inspect_container(&own).await.unwrap().is_host);
}

#[tokio::test]
async fn other_kinds_of_namespaces_are_rejected() {
    let host = Host::new();
    let none = NetnsSource::Path("/proc/self/ns/mnt".into());
    std::assert_matches!(host.kernel.inspect_container(&none).await, Err(Error::NotNetns(_)));
}

#[test]
fn a_batch_uses_one_thread_and_returns_from_each_namespace() {
    use netplumb::netns::{batch, cookie, enter_new};
    crate::rights::NAMESPACES.require();
    let here = || (std::thread::current().id(), cookie().unwrap());
    let caller = here();
    let [before, inside, after] = batch(|| [here(), enter_new(here).unwrap(), here()]).unwrap();
    assert_eq!((after, after.1, here()), (before, caller.1, caller));
    assert!(inside.0 == before.0 && inside.0 != caller.0 && inside.1 != caller.1);
}
