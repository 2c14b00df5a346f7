//! Opens and serves one link.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::LinkSocket;
use super::receive::receive_packets;
use super::relay;
use super::silence::SilenceWatch;
use super::table::{LINK_MESSAGE_BYTES_MAX, MessageKind, OpenLink, RELAYED};
use crate::records::stand_in::{LinkId, is_stand_in};
use crate::transport::datagram::Dropped;
use crate::transport::quic::hello::{DONE, Ended, LinkHello};
use crate::transport::quic::peer::{Established, Kind};
use crate::transport::quic::serve::{deliver, read_message};
use crate::transport::quic::stream::Backlog;
use crate::transport::quic::{Shared, distrust};
use crate::transport::wire::Rejection;

/// Maximum number of linked hosts. Their roster fits into one message.
pub const LINKS_MAX: usize = 256;
/// Capacity of a link's queue of messages.
const OUTBOX_MAX: usize = 512;

/// Serves a connection that another host has opened as a link.
pub(crate) async fn accept(
    shared: &Arc<Shared>,
    connection: Connection,
    backlog: Option<Arc<Backlog>>,
) -> Result<(), Ended> {
    let socket = if backlog.is_some() { LinkSocket::Tcp } else { LinkSocket::Main };
    open(shared, connection, (socket, backlog), None).await.map(drop)
}

/// Exchanges hellos, and serves the link in a task of its own. `seed` is set if this host has dialled one.
pub(super) async fn open(
    shared: &Arc<Shared>,
    connection: Connection,
    (socket, backlog): (LinkSocket, Option<Arc<Backlog>>),
    seed: Option<&str>,
) -> Result<LinkId, Ended> {
    let (local, seen) = (shared.links.local, connection.remote_address());
    let sees = SocketAddr::new(seen.ip().to_canonical(), seen.port());
    let name = seed.filter(|seed| seed.parse::<SocketAddr>().is_err()).map(str::to_owned);
    let own = LinkHello { local, sees, is_seed: seed.is_some(), name };
    let checked = async {
        let hello = shared.identify(&connection, Some(own)).await?;
        let link = hello
            .link
            .clone()
            .ok_or_else(|| Ended::ByUs(Rejection::Protocol("the hello is not a link's".into())))?;
        let (connection, dialled) = (connection.clone(), connection.side().is_client());
        let established = Established { connection, hello, dialled, opened_at: Instant::now() };
        check_room(shared, &established).await.map_err(Ended::ByUs)?;
        Ok((established, link))
    };
    let (established, hello) = match checked.await {
        Err(Ended::ByUs(refusal)) => {
            shared.refuse(&connection, &refusal).await;
            return Err(Ended::ByUs(refusal));
        }
        checked => checked?,
    };
    // A wrong address would cut off other remote hosts.
    if hello.is_seed && !established.hello.limit.is_set() {
        shared.links.reached_at.push((hello.sees, hello.name.clone()));
    }
    let ((outbox, queued), id) = (mpsc::channel(OUTBOX_MAX), LinkId::of(&established.hello.host));
    tracing::debug!(host = %established.hello.host, address = %sees, ?socket, "opened a link");
    let is_metered = is_stand_in(shared.own.advertise) || is_stand_in(established.hello.advertise);
    let link = Arc::new(OpenLink {
        id,
        established,
        hello,
        socket,
        backlog,
        cutter: Mutex::default(),
        prefixes: Mutex::default(),
        outbox,
        silence: Mutex::new(SilenceWatch::new(is_metered, Instant::now())),
    });
    shared.links.change(|table| {
        for old in table.all_to(id) {
            // Only one side closes spare links, or each might close the one that the other keeps.
            if shared.links.own < id {
                old.established.connection.close(DONE, b"duplicate");
            } else {
                old.ping();
            }
        }
        table.add(link.clone());
    });
    shared.spawn(serve(shared.clone(), link, queued));
    Ok(id)
}

/// Refuses a host beyond the limit, and a second live agent with the same name. Closes the links of one that has ended.
async fn check_room(shared: &Shared, new: &Established) -> Result<(), Rejection> {
    let (others, hosts) = {
        let table = shared.links.table.borrow();
        (table.all_to(LinkId::of(&new.hello.host)).to_vec(), table.links().count())
    };
    if (others.is_empty() && hosts >= LINKS_MAX) || others.len() > 4 {
        return Err(Rejection::Protocol(format!("{} has too many links", shared.own.host)));
    }
    for other in others.iter().filter(|other| other.established.hello.incarnation != new.hello.incarnation) {
        // The same address and port cannot belong to two agents.
        let is_elsewhere = other.established.connection.remote_address() != new.connection.remote_address();
        if is_elsewhere && other.established.answers().await {
            return Err(Rejection::DuplicateHost { host: new.hello.host.clone(), address: other.address() });
        }
        other.established.connection.close(DONE, b"silent");
    }
    Ok(())
}

async fn serve(shared: Arc<Shared>, link: Arc<OpenLink>, queued: mpsc::Receiver<Bytes>) {
    let connection = &link.established.connection;
    shared.spawn(receive_packets(shared.clone(), link.clone()));
    let messages = async {
        let (send, recv) = match link.established.dialled {
            true => connection.open_bi().await.ok()?,
            false => connection.accept_bi().await.ok()?,
        };
        tokio::select! {
            ended = write_messages(&shared, send, queued) => ended,
            ended = read_messages(&shared, &link, recv) => ended,
        }
    };
    // Other streams are probes, or the proof that this host was revoked.
    let others = async {
        while let Ok(stream) = connection.accept_uni().await {
            read_message(&shared, &link.established, stream).await;
        }
    };
    let refusal = tokio::select! {
        biased;
        () = others => None,
        _ = messages => None,
        refusal = distrust::distrusted(connection, &shared.trust) => Some(refusal),
    };
    tracing::debug!(host = %link.established.hello.host, ?refusal, reason = ?connection.close_reason(), "a link has ended");
    shared.links.change(|table| table.remove(&link));
    let ended = refusal.map(Ended::ByUs).or_else(|| connection.close_reason().map(Ended::from_connection));
    match &ended {
        Some(Ended::ByUs(refusal)) => shared.refuse(connection, refusal).await,
        _ => connection.close(DONE, b"invalid"),
    }
    if let Some(ended) = ended {
        shared.report_rejection(link.address(), &ended);
        shared.note_refusal(&ended);
    }
}

async fn write_messages(
    shared: &Shared,
    mut stream: SendStream,
    mut queued: mpsc::Receiver<Bytes>,
) -> Option<()> {
    let mut roster = shared.links.roster.subscribe();
    roster.mark_changed();
    // The other side learns of the stream with its first byte.
    stream.write_all(&[0]).await.ok()?;
    loop {
        let message = tokio::select! {
            biased;
            Ok(()) = roster.changed() => roster.borrow_and_update().clone(),
            message = queued.recv() => message?,
        };
        stream.write_all(&message).await.ok()?;
    }
}

async fn read_messages(shared: &Arc<Shared>, open: &OpenLink, stream: RecvStream) -> Option<()> {
    let (mut stream, link) = (tokio::io::BufReader::new(stream), open.id);
    stream.read_u8().await.ok()?;
    loop {
        let (first, host) = (stream.read_u8().await.ok()?, LinkId(stream.read_u64().await.ok()?));
        let mut body = vec![0; stream.read_u16().await.ok()?.into()];
        stream.read_exact(&mut body).await.ok()?;
        let (is_relayed, state) = (first & RELAYED != 0, &shared.links);
        let sender = if is_relayed { host } else { link };
        match MessageKind::of(first) {
            // A limited host is no relay.
            kind if (is_relayed || kind == Some(MessageKind::Roster))
                && open.established.hello.limit.is_set() => {}
            Some(MessageKind::Roster) => match postcard::from_bytes::<Vec<_>>(&body) {
                Ok(roster) if roster.len() <= LINKS_MAX => {
                    state.change(|table| table.set_roster(link, roster))
                }
                _ => shared.counters.link_dropped(Dropped::Malformed),
            },
            // A newer agent may send other kinds.
            None | Some(MessageKind::Ping) => {}
            Some(_) if body.len() > LINK_MESSAGE_BYTES_MAX => {
                shared.counters.link_dropped(Dropped::Malformed)
            }
            Some(MessageKind::Prefix) => match postcard::from_bytes(&body) {
                Ok(offer) => open.prefixes.lock().add(offer),
                Err(_) => shared.counters.link_dropped(Dropped::Malformed),
            },
            Some(MessageKind::ShortDigest) if is_relayed || host != state.own => {
                shared.counters.link_dropped(Dropped::Malformed)
            }
            Some(MessageKind::ShortDigest) => {
                deliver(shared, &open.established.hello, Kind::ShortDigest, body.into())
            }
            Some(kind) if !is_relayed && host != state.own => {
                relay::forward_message(shared, link, kind, host, &body)
            }
            Some(MessageKind::Gossip) if body.is_empty() => shared.counters.link_dropped(Dropped::Malformed),
            Some(MessageKind::Gossip) => state.inbox.send((sender, body.into())).await.ok()?,
            Some(kind) => _ = state.knocks.push((sender, kind)),
        }
    }
}
