//! Sends the gate arbitrary messages from outsiders, and arbitrary packets from a guest and its network.

#![no_main]

use std::cell::RefCell;

use netplumb::gate::fixtures::{GateAndDevice, check_inputs};

thread_local! {
    /// All runs share it, because a handshake takes far longer than a run.
    static PAIR: RefCell<GateAndDevice> = RefCell::new(GateAndDevice::connected());
}

libfuzzer_sys::fuzz_target!(|inputs: Vec<&[u8]>| PAIR.with_borrow_mut(|pair| check_inputs(pair, &inputs)));
