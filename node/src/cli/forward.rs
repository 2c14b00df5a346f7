//! `warren forward`: a port on the host that leads into a private network.

mod listener;
mod target;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use gossip::id::{AppId, IdOrName, NetworkId};
use tokio::signal::unix::{SignalKind, signal};

use self::listener::{HostListener, ListenAddress, ListenOption};
use self::target::{Dialer, ForwardTarget};
use super::output::{Output, note};
use super::run::unshare;
use crate::api::NetworkDetail;
use crate::client::{Client, block_on, member_path};
use crate::error::{Error, ErrorKind};
use crate::members::attach::{AttachOptions, Netns};

/// How often to check that this process is still a member.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(
    long_about = "Forward a TCP port of this host into a private network, until interrupted.\n\nThe name is looked up for \
                  each connection, which waits up to 30 s for a container to accept it. The host gets no interface or route."
)]
pub struct ForwardArgs {
    /// The private network, by name or id
    #[arg(long)]
    network: IdOrName<NetworkId>,
    /// Where connections go, such as api:3000
    #[arg(value_name = "NAME:PORT")]
    target: ForwardTarget,
    /// A port, an address with a port, or the path of a Unix socket [default: the same port on 127.0.0.1]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<ListenOption>,
    /// Allow an address that other machines can reach; `--listen :PORT` then means all IPv4 addresses
    #[arg(long)]
    public: bool,
    /// The app that servers and rules see as the client
    #[arg(long, default_value = "forward")]
    app: IdOrName<AppId>,
}

/// Opens the listener, enters a new network namespace, attaches itself, and copies bytes between the two.
pub fn run(client: &Client, args: ForwardArgs, out: &Output) -> Result<ExitCode, Error> {
    let ForwardArgs { network, target, listen, public, app } = args;
    let listen = listen.map_or(ListenAddress::on_loopback(target.port), |listen| listen.address(public));
    if listen.is_public() && !public {
        return Err(Error::invalid(format!("other machines could reach {target} through {listen}"))
            .hint("listen on 127.0.0.1, or add --public"));
    }
    if public && !listen.is_public() {
        note(&format!("other machines cannot reach {listen}; for them, use `--listen :PORT --public`"));
    }
    // An attach would create a mistyped network.
    client.get::<NetworkDetail>(&format!("/v1/networks/{network}"))?;
    let listener = HostListener::open(&listen)?;
    unshare(rustix::thread::UnshareFlags::NEWNET)?;
    let (id, netns) =
        (format!("forward-{}", std::process::id()), Netns::Pid { id: std::process::id(), inode: None });
    let process = "run".parse().expect("`run` is a process type");
    let options = AttachOptions {
        app: Some(app),
        process,
        stable_name: Some(String::new()),
        ..AttachOptions::new(netns)
    };
    let attached = client.attach(&network, &id, &options)?;
    attached.notes.iter().for_each(|text| note(text));
    let path = member_path(&network, &id);
    let dialer = Arc::new(Dialer::new(target, SocketAddr::from((attached.dns.nameserver, 53))));
    let ended = block_on(async {
        let signals = |kind| signal(kind).map_err(|e| Error::failed(format!("cannot handle signals: {e}")));
        let (mut terminate, mut interrupt) =
            (signals(SignalKind::terminate())?, signals(SignalKind::interrupt())?);
        announce(&listener.address, &dialer, out).await;
        tokio::select! {
            error = listener.serve(dialer.clone()) => Err(error),
            error = until_detached(client, &path, &dialer) => Err(error),
            _ = terminate.recv() => Ok(ExitCode::SUCCESS),
            _ = interrupt.recv() => Ok(ExitCode::SUCCESS),
        }
    })?;
    // Without a response, the agent detaches this process when it has exited.
    let _ = client.delete(&path);
    ended
}

async fn announce(listen: &ListenAddress, dialer: &Dialer, out: &Output) {
    let target = &dialer.target;
    if dialer.addresses().await.is_empty() {
        note(&format!("{} does not resolve now; it is looked up again for each connection", target.name));
    }
    let who = match listen {
        ListenAddress::Unix(_) => "Users who may write to that file",
        _ if listen.is_public() => "Everyone who reaches that address",
        ListenAddress::Tcp(_) => "Every user of this host",
    };
    let json = serde_json::json!({ "listen": listen.to_string(), "target": target.to_string() });
    out.one(&json, &listen.to_string(), || {
        vec![format!("Forwarding {listen} to {target}. {who} can connect.")]
    });
}

/// Also keeps the last answer fresh: an older address may belong to another app by the time the agent stops.
async fn until_detached(client: &Client, path: &str, dialer: &Dialer) -> Error {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        dialer.addresses().await;
        if client
            .exchange(hyper::Method::GET, path, Default::default())
            .await
            .is_err_and(|e| e.kind == ErrorKind::NotFound)
        {
            return Error::failed("this process was detached from its network").hint("run the command again");
        }
    }
}
