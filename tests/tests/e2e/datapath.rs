//! Packets between members: tunnels, keys, MTUs, and the life of a member.

mod clock_step;
mod connectivity;
mod full_host;
mod kernel_wireguard;
mod keys;
mod lifecycle;
mod neighbours;
mod networks;
mod tiebreak;
mod underlay;
