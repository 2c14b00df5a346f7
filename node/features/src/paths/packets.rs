//! Carries packets between the networks' TAP devices and the links.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use gossip::datagram::Dropped;
use gossip::quic::Links;
use gossip::stand_in::LinkId;
use netplumb::NetlinkKernel;
use netplumb::state::Network;
use netplumb::tap::{BUFFER_BYTES, TapDevice};
use node_agent::{Handle, TICK};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

type SharedTap = Arc<AsyncFd<TapDevice>>;

/// A network whose TAP device is open.
struct OpenTap {
    device: SharedTap,
    network: watch::Sender<Arc<Network>>,
    reader: AbortHandle,
}

impl Drop for OpenTap {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// Keeps the TAP devices open that the reconciler has created.
pub async fn carry_packets(handle: Handle, kernel: Arc<NetlinkKernel>, links: Links) {
    let (by_vni, devices) = watch::channel(BTreeMap::<u32, SharedTap>::new());
    links.set_sink(Box::new(move |vni, packets| {
        let written = devices.borrow().get(&vni).ok_or(Dropped::Network)?.get_ref().write(packets);
        written.map_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData { Dropped::Malformed } else { Dropped::Queue }
        })
    }));
    let (mut status, mut readers) = (handle.kernel_status.clone(), JoinSet::new());
    let (mut open, mut has_errors) = (BTreeMap::<String, OpenTap>::new(), false);
    loop {
        // An open device keeps a deleted namespace alive, whose VXLAN device then blocks the repair.
        for name in Vec::from_iter(open.keys().filter(|_| has_errors).cloned()) {
            if !kernel.is_tap_open(&name).await {
                open.remove(&name);
            }
        }
        let desired = handle.state.borrow().desired.clone();
        open.retain(|name, tap| desired.networks.contains_key(name) && !tap.reader.is_finished());
        let mut is_missing = false;
        for (name, network) in &desired.networks {
            if let Some(tap) = open.get(name) {
                tap.network.send_replace(network.clone());
            } else if !network.fabric.linked.is_empty() {
                match kernel.open_tap(name).await.map_err(io::Error::other).and_then(register) {
                    Ok(device) => {
                        let (device, (network, latest)) = (Arc::new(device), watch::channel(network.clone()));
                        let reader = readers.spawn(read_packets(device.clone(), latest, links.clone()));
                        open.insert(name.clone(), OpenTap { device, network, reader });
                    }
                    Err(error) => {
                        tracing::debug!(network = name, "cannot open the TAP device yet: {error}");
                        is_missing = true;
                    }
                }
            }
        }
        by_vni.send_replace(
            open.values().map(|tap| (tap.network.borrow().fabric.vni, tap.device.clone())).collect(),
        );
        has_errors = tokio::select! {
            Ok(()) = status.changed() => !status.borrow().errors.is_empty(),
            Some(_) = readers.join_next() => false,
            () = sleep(TICK), if is_missing => false,
            else => return,
        };
    }
}

fn register(device: TapDevice) -> io::Result<AsyncFd<TapDevice>> {
    // SAFETY: the device owns its descriptor, and never replaces it.
    Ok(unsafe { AsyncFd::register_with_interest(device, Interest::READABLE) }?)
}

/// Sends what a network's members write to its TAP device. Returns when the device is gone.
async fn read_packets(
    device: SharedTap,
    network: watch::Receiver<Arc<Network>>,
    links: Links,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let mut ready = device.ready(Interest::READABLE | Interest::ERROR).await?;
        let Ok(read) = ready.try_io(|device| device.get_ref().read(&mut buffer)) else { continue };
        let Some((mac, packets)) = read? else {
            links.count_dropped(Dropped::Malformed);
            continue;
        };
        {
            let fabric = &network.borrow().fabric;
            match fabric.linked.get(&mac) {
                Some(host) => links.send(LinkId(*host), fabric.vni, &packets),
                None => links.count_dropped(Dropped::NoPath),
            }
        }
        // A flood must not keep other tasks from running.
        tokio::task::coop::consume_budget().await;
    }
}
