//! The gate's thread: one level-triggered epoll for the socket and all TUN devices.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use tokio::time::Instant;

use super::guest_tunnel::DropCause;
use super::tunnels::{GuestTunnels, index_of};
use super::{AdmittedGuest, GateActivity};
use crate::engine::input::{read_messages, read_packets};
use crate::engine::output::{BUFFER_BYTES, Context};
use crate::engine::output_queue::{OutputBuffers, OutputQueue};
use crate::engine::tun::Tun;
use crate::engine::udp::WireguardSocket;
use crate::model::state::{PrivateKey, PublicKey};

/// The precision of boringtun's timers.
const TICK: Duration = Duration::from_millis(250);

const EVENTS_MAX: usize = 64;

/// The event of a TUN device is the index of its tunnel.
const SOCKET_EVENT: u64 = u64::MAX;
const STOP_EVENT: u64 = u64::MAX - 1;

pub(super) struct GateLoop {
    epoll: OwnedFd,
    stop: OwnedFd,
    /// The thread holds this for one event at a time, so a flood does not keep the agent waiting.
    state: Mutex<GateState>,
}

struct GateState {
    udp: WireguardSocket,
    tunnels: GuestTunnels,
    /// By the index of their tunnel.
    tuns: BTreeMap<u32, Tun>,
    read_buffer: Box<[u8]>,
    buffers: OutputBuffers,
    tick_at: Instant,
}

impl GateLoop {
    pub(super) fn new(socket: OwnedFd, key: &PrivateKey) -> io::Result<GateLoop> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let stop = eventfd(0, EventfdFlags::CLOEXEC)?;
        epoll::add(&epoll, &socket, EventData::new_u64(SOCKET_EVENT), EventFlags::IN)?;
        epoll::add(&epoll, &stop, EventData::new_u64(STOP_EVENT), EventFlags::IN)?;

        let state = GateState {
            udp: WireguardSocket::new(Arc::new(socket))?,
            tunnels: GuestTunnels::new(key),
            tuns: BTreeMap::new(),
            read_buffer: vec![0; BUFFER_BYTES].into(),
            buffers: OutputBuffers::new(),
            tick_at: Instant::now(),
        };
        Ok(GateLoop { epoll, stop, state: Mutex::new(state) })
    }

    pub(super) fn stop(&self) {
        // This fails only if the counter is full, which stops the thread too.
        _ = rustix::io::write(&self.stop, &1_u64.to_ne_bytes());
    }

    pub(super) fn activity(&self, now: Instant) -> GateActivity {
        self.state.lock().tunnels.activity(now)
    }

    pub(super) fn admit(&self, guests: &BTreeMap<PublicKey, AdmittedGuest>) -> io::Result<()> {
        let mut state = self.state.lock();
        let mut missing = BTreeMap::from_iter(guests);
        for (key, index) in state.tunnels.indexes() {
            let tun = &state.tuns[&index].fd;
            if guests.get(&key).is_some_and(|guest| Arc::ptr_eq(&guest.tun, tun)) {
                missing.remove(&key);
            } else {
                // A device that has failed is no longer watched.
                _ = epoll::delete(&self.epoll, tun);
                state.remove(index);
            }
        }

        for (key, guest) in missing {
            let index = state.add(*key, guest)?;
            if let Err(error) =
                epoll::add(&self.epoll, &guest.tun, EventData::new_u64(index.into()), EventFlags::IN)
            {
                state.remove(index);
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// Runs until [`stop`](Self::stop) is called.
    pub(super) fn run(&self) {
        let mut events = Vec::with_capacity(EVENTS_MAX);
        loop {
            match catch_unwind(AssertUnwindSafe(|| self.handle_events(&mut events))) {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => return,
                // The packets that are left must not reach the next guest.
                Err(_) => self.state.lock().buffers = OutputBuffers::new(),
            }
        }
    }

    fn handle_events(&self, events: &mut Vec<epoll::Event>) -> ControlFlow<()> {
        let timeout = Timespec { tv_sec: 0, tv_nsec: TICK.subsec_nanos().into() };
        // With valid arguments, only a signal makes this fail.
        _ = epoll::wait(&self.epoll, spare_capacity(events), Some(&timeout));

        for epoll::Event { data, flags } in events.drain(..) {
            match data.u64() {
                STOP_EVENT => return ControlFlow::Break(()),
                SOCKET_EVENT => self.state.lock().read_socket(),
                index if flags == EventFlags::IN => self.state.lock().read_tun(index as u32),
                index => self.stop_watching(index as u32),
            }
        }
        self.state.lock().run_timers();
        ControlFlow::Continue(())
    }

    fn stop_watching(&self, index: u32) {
        if let Some(tun) = self.state.lock().tuns.get(&index) {
            tracing::warn!("a guest's TUN device was removed");
            _ = epoll::delete(&self.epoll, &tun.fd);
        }
    }
}

impl GateState {
    fn add(&mut self, key: PublicKey, guest: &AdmittedGuest) -> io::Result<u32> {
        let tun = Tun::new(guest.tun.clone())?;
        let now = Instant::now();
        let mut output = OutputQueue::new(None, &self.udp, &mut self.buffers, now);
        let index = self.tunnels.add(
            key,
            guest.address,
            guest.former_path,
            &mut Context { now, output: &mut output },
        );
        self.tunnels.count_drops(DropCause::Overflow, output.flush());

        self.tuns.insert(index, tun);
        Ok(index)
    }

    fn remove(&mut self, index: u32) {
        self.tunnels.remove(index);
        self.tuns.remove(&index);
    }

    fn read_socket(&mut self) {
        let now = Instant::now();
        let mut output = OutputQueue::new(None, &self.udp, &mut self.buffers, now);
        let result = read_messages(&self.udp, &mut self.read_buffer, |from, message| {
            if let Some(tun) = index_of(message).and_then(|index| self.tuns.get(&index)) {
                output.switch_to(tun);
            }
            self.tunnels.handle_message(from, message, &mut Context { now, output: &mut output });
        });
        self.tunnels.count_drops(DropCause::Overflow, output.flush());

        if let Err(error) = result {
            tracing::debug!(%error, "cannot read from the guests' port");
        }
    }

    fn read_tun(&mut self, index: u32) {
        let Some(tun) = self.tuns.get(&index) else { return };
        let now = Instant::now();
        let mut output = OutputQueue::new(None, &self.udp, &mut self.buffers, now);
        // epoll reports a device that was removed.
        _ = read_packets(tun, &mut self.read_buffer, |packets| match packets {
            Some(mut packets) => {
                self.tunnels.handle_packets(index, &mut packets, &mut Context { now, output: &mut output })
            }
            None => self.tunnels.count_drops(DropCause::Malformed, 1),
        });
        self.tunnels.count_drops(DropCause::Overflow, output.flush());
    }

    fn run_timers(&mut self) {
        let now = Instant::now();
        if now < self.tick_at {
            return;
        }

        self.tick_at = now + TICK;
        let mut output = OutputQueue::new(None, &self.udp, &mut self.buffers, now);
        self.tunnels.tick(&mut Context { now, output: &mut output });
        self.tunnels.count_drops(DropCause::Overflow, output.flush());
    }
}
