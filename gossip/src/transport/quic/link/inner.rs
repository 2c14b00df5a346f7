//! The socket of gossip's second endpoint. It sends to stand-in addresses, over links.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::sync::{mpsc, watch};

use super::table::{LinkTable, MessageKind};
use crate::records::stand_in::LinkId;
use crate::transport::quic::socket::{AlwaysWritable, hand_over};

#[derive(Debug)]
pub(crate) struct InnerSocket {
    pub(super) own: LinkId,
    pub(super) table: Arc<watch::Sender<LinkTable>>,
    /// Received packets with their senders.
    pub(super) inbox: Mutex<mpsc::Receiver<(LinkId, Bytes)>>,
}

impl AsyncUdpSocket for InnerSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if let Some(to) = LinkId::in_address(transmit.destination) {
            self.table.borrow().send(MessageKind::Gossip, to, transmit.contents);
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let Some((from, packet)) = ready!(self.inbox.lock().poll_recv(cx)) else { return Poll::Pending };
        hand_over(from.address(), &packet, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.own.address())
    }
}
