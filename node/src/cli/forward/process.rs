//! The process of a forward. It binds its listeners in one network namespace, and then stays in the other, from which it dials.
//! One of the two is new, and is attached as a member.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use netplumb::engine::privileges::{become_unprivileged, raise_fd_limit};
use netplumb::netns;
use node_api::client::{Client, block_on, member_path};
use node_daemon::group::group_id;
use node_features::forwards::StartedForward;
use node_features::forwards::relay::dialer::Dialer;
use node_features::forwards::relay::faults::RecentFaults;
use node_features::forwards::relay::{listener, tcp, udp};
use node_features::forwards::status::{ForwardStatus, StatusFile, remove_sockets};
use node_features::members::attach::{AttachOptions, Balance, Netns};
use node_state::error::{Error, ErrorKind};
use node_state::host::model::{Forward, ForwardCommand, PortAddress};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};
use socket2::Socket;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::checks;
use super::ssh_session::SshSession;
use crate::cli::output::note;
use crate::cli::run::unshare;

/// How often the process writes a changed status, and checks whether it has to end.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often a process without a status file asks the agent instead.
const ASK_INTERVAL: Duration = Duration::from_secs(2);
/// How long the start waits for a target. A slower one is probed again.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StartReason {
    Foreground,
    NewlyStored,
    /// After a reboot or a crash.
    Restored,
}

pub(super) struct ForwardProcess {
    client: Client,
    id: String,
    status: ForwardStatus,
    /// None in a sandbox that cannot write to the run directory, as a hand-written unit may have.
    file: Option<StatusFile>,
    /// One for each port.
    listeners: Vec<Socket>,
    /// The member's name server, for `forward`.
    name_server: Option<SocketAddr>,
    notes: Vec<String>,
    session: Option<SshSession>,
    /// The agent finds the member's namespace through this descriptor.
    netns: Option<OwnedFd>,
}

impl ForwardProcess {
    /// Call this before any thread starts.
    pub(super) fn start(
        client: &Client,
        forward: Forward,
        reason: StartReason,
    ) -> Result<ForwardProcess, Error> {
        let is_stored = reason != StartReason::Foreground;
        let session = if is_stored { None } else { SshSession::find() };
        if is_stored
            && forward.ports.iter().any(|port| matches!(port.listen, PortAddress::Ip { port: 0, .. }))
        {
            return Err(
                Error::invalid("port 0 would be another port after each reboot").hint("choose a port")
            );
        }
        let notes =
            if reason == StartReason::Restored { Vec::new() } else { checks::check_new(client, &forward)? };
        let group = forward.group.as_deref().map(group_id).transpose();
        let group = group.map_err(|error| {
            Error::invalid(error.to_string()).hint("give --group a group's name or number")
        })?;

        let id = if is_stored { forward.id() } else { format!("{}-{}", forward.command, std::process::id()) };
        let status =
            ForwardStatus { forward, is_stored, member: None, down_targets: BTreeMap::new(), refused: None };
        // In the foreground, nobody else would remove the Unix sockets of `forward`.
        let gives_up_root = is_stored || status.forward.command == ForwardCommand::Expose;
        if gives_up_root {
            checks::check_agent_capability(client, is_stored)?;
        }

        let file = match StatusFile::create(&client.run_dir(), &id, &status) {
            Ok(file) => Some(file),
            Err(error) if gives_up_root => {
                return Err(failed("write to the agent's run directory", error).hint("run this as root"));
            }
            Err(_) => None,
        };

        let mut process = ForwardProcess {
            file,
            client: client.clone(),
            id,
            status,
            listeners: Vec::new(),
            name_server: None,
            notes,
            session,
            netns: None,
        };
        process.listen(group)?;
        process.attach()?;

        if gives_up_root {
            become_unprivileged(group).map_err(|error| failed("give up root", error))?;
            if rustix::process::geteuid().is_root() {
                process.notes.push(
                    "it runs as root, because it lacks CAP_SETUID and CAP_SETGID to take another user"
                        .to_owned(),
                );
            }
        }
        Ok(process)
    }

    fn listen(&mut self, group: Option<u32>) -> Result<(), Error> {
        // The usual limit of 1,024 still works for fewer connections.
        _ = raise_fd_limit();
        let forward = &mut self.status.forward;
        if forward.command == ForwardCommand::Forward {
            for port in &mut forward.ports {
                if self.status.is_stored
                    && let PortAddress::Unix(path) = &port.listen
                {
                    // A directory in /run is gone after a reboot. The next step reports a failure.
                    _ = std::fs::create_dir_all(path.with_file_name(""));
                }
                self.listeners.push(listener::on_host(port, group)?);
            }
            return unshare(UnshareFlags::NEWNET);
        }

        let host = netns::current().map_err(|error| failed("open the host's network namespace", error))?;
        unshare(UnshareFlags::NEWNET)?;
        self.netns = Some(netns::current().map_err(|error| failed("open the new network namespace", error))?);
        for port in &forward.ports {
            self.listeners.push(listener::in_member(port)?);
        }
        move_into_link_name_space(host.as_fd(), Some(LinkNameSpaceType::Network))
            .map_err(|error| failed("return to the host's network namespace", error))
    }

    fn attach(&mut self) -> Result<(), Error> {
        let forward = &self.status.forward;
        let pid = std::process::id();
        let mut options = AttachOptions::new(match &self.netns {
            Some(netns) => Netns::Path(format!("/proc/{pid}/fd/{}", netns.as_raw_fd()).into()),
            None => Netns::Pid { id: pid, inode: None },
        });
        options.app = Some(forward.app.clone());
        options.stable_name = (!self.status.is_stored).then(String::new);

        if forward.command == ForwardCommand::Forward {
            options.process = "run".parse().expect("`run` is a process type");
        } else {
            options.exposed = true;
            options.balance = Some(if forward.plain { Balance::Off } else { Balance::Always });
            for alias in &forward.aliases {
                match alias.as_str().parse() {
                    Ok(name) => options.aliases.push(name),
                    Err(_) => options.dotted_names.push(alias.clone()),
                }
            }
        }

        let attached = self.client.attach(&forward.network, &self.id, &options)?;
        if forward.command == ForwardCommand::Forward {
            self.name_server = Some((attached.dns.nameserver, 53).into());
        }
        self.status.member = Some(attached.member);
        self.notes.extend(attached.notes);
        Ok(())
    }

    /// Forwards until it is told to end. Calls `announce` when clients can connect.
    pub(super) fn serve(
        mut self,
        announce: impl FnOnce(&Forward, StartedForward),
    ) -> Result<ExitCode, Error> {
        block_on(async {
            let mut terminate =
                signal(SignalKind::terminate()).map_err(|error| failed("handle signals", error))?;
            let mut interrupt =
                signal(SignalKind::interrupt()).map_err(|error| failed("handle signals", error))?;
            let faults = Arc::new(RecentFaults::new(&self.id, note));
            let mut ports = self.serve_ports(&faults).await?;

            self.write_status(&faults);
            let notes = std::mem::take(&mut self.notes);
            announce(&self.status.forward, StartedForward { id: self.id.clone(), changed: true, notes });

            tokio::select! {
                Some(ended) = ports.join_next() => Err(failed("serve a port", ended.unwrap_or_else(std::io::Error::other))),
                ended = self.watch(&faults) => ended,
                _ = terminate.recv() => Ok(ExitCode::SUCCESS),
                _ = interrupt.recv() => Ok(ExitCode::SUCCESS),
            }
        })?
    }

    async fn serve_ports(&mut self, faults: &Arc<RecentFaults>) -> Result<JoinSet<std::io::Error>, Error> {
        let ports = &self.status.forward.ports;
        let dialers = Vec::from_iter(
            ports.iter().map(|port| Dialer::new(&self.id, port, self.name_server, faults.clone())),
        );
        let checks = join_all(dialers.iter().map(|dialer| dialer.check_within(FIRST_CHECK_TIMEOUT))).await;

        let connections = tcp::ConnectionLimit::new(self.status.forward.command, self.status.is_stored);
        let flows = Arc::new(Semaphore::new(udp::FLOWS_MAX));
        let mut tasks = JoinSet::new();
        for ((socket, dialer), check) in self.listeners.drain(..).zip(dialers).zip(checks) {
            if dialer.port.udp {
                tasks.spawn(udp::serve(socket, dialer, flows.clone()));
            } else {
                if check.is_ok() {
                    listener::open(&socket).map_err(|error| failed("listen", error))?;
                }
                tasks.spawn(tcp::serve(socket, dialer, connections.clone()));
            }
            self.notes.extend(
                check
                    .err()
                    .map(|reason| format!("{reason}; that port starts to work as soon as its target does")),
            );
        }
        Ok(tasks)
    }

    fn write_status(&mut self, faults: &RecentFaults) {
        self.status.down_targets = faults.down_targets();
        self.status.refused = faults.refused();
        if let Some(file) = &self.file {
            // The ports work without it.
            _ = file.write(&self.status);
        }
    }

    async fn is_detached(&self) -> bool {
        if let Some(file) = &self.file {
            return file.is_removed();
        }

        sleep(ASK_INTERVAL).await;
        let path = member_path(&self.status.forward.network, &self.id);
        let answer = self.client.exchange(hyper::Method::GET, &path, Default::default()).await;
        answer.is_err_and(|error| error.kind == ErrorKind::NotFound)
    }

    async fn watch(&mut self, faults: &RecentFaults) -> Result<ExitCode, Error> {
        loop {
            sleep(CHECK_INTERVAL).await;
            let is_detached = self.is_detached().await;
            if self.session.as_ref().is_some_and(SshSession::has_ended)
                || (self.status.is_stored && is_detached)
            {
                return Ok(ExitCode::SUCCESS);
            }
            if is_detached {
                return Err(
                    Error::failed("this process was detached from its network").hint("run the command again")
                );
            }
            if self.status.down_targets != faults.down_targets() || self.status.refused != faults.refused() {
                self.write_status(faults);
            }
        }
    }
}

/// Without root, these steps fail, and the agent takes them when the process has exited.
impl Drop for ForwardProcess {
    fn drop(&mut self) {
        self.listeners.clear();
        remove_sockets(&self.status.forward);
        if let Some(member) =
            self.status.member.as_ref().filter(|_| !self.file.as_ref().is_some_and(StatusFile::is_removed))
        {
            _ = self.client.delete(&member_path(&self.status.forward.network, member.as_str()));
        }
        if let Some(file) = &self.file {
            _ = file.remove();
        }
    }
}

fn failed(action: &str, error: impl std::fmt::Display) -> Error {
    Error::failed(format!("cannot {action}: {error}"))
}
