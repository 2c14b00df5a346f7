//! The host's end of `warren forward`.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::{fmt, fs, io};

use axum::serve::Listener;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::target::{Dialer, without_protocol};
use crate::cli::output::note;
use crate::error::Error;

/// Where programs on the host connect.
#[derive(Debug, Clone)]
pub enum ListenAddress {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl ListenAddress {
    pub fn on_loopback(port: u16) -> ListenAddress {
        ListenAddress::Tcp((Ipv4Addr::LOCALHOST, port).into())
    }

    pub fn is_public(&self) -> bool {
        matches!(self, ListenAddress::Tcp(address) if !address.ip().is_loopback())
    }
}

/// The value of `--listen`.
#[derive(Debug, Clone)]
pub enum ListenOption {
    Exact(ListenAddress),
    /// `:8080`, which means all addresses in most programs. Here that also takes `--public`.
    AnyAddress(u16),
}

impl ListenOption {
    pub fn address(self, is_public: bool) -> ListenAddress {
        match self {
            ListenOption::Exact(address) => address,
            ListenOption::AnyAddress(port) if is_public => {
                ListenAddress::Tcp((Ipv4Addr::UNSPECIFIED, port).into())
            }
            ListenOption::AnyAddress(port) => ListenAddress::on_loopback(port),
        }
    }
}

impl FromStr for ListenOption {
    type Err = &'static str;
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORMS: &str = "use a port, an address such as 127.0.0.1:8080, or a path such as /run/api.sock";
        if let Some(path) = socket_path(text) {
            return Ok(ListenOption::Exact(ListenAddress::Unix(path.into())));
        }
        let text = without_protocol(text)?;
        if let Some(port) = text.strip_prefix(':') {
            return port.parse().map(ListenOption::AnyAddress).map_err(|_| FORMS);
        }
        let address = match text.strip_prefix("localhost:").unwrap_or(text).parse() {
            Ok(port) => ListenAddress::on_loopback(port),
            Err(_) => ListenAddress::Tcp(text.parse().map_err(|_| FORMS)?),
        };
        Ok(ListenOption::Exact(address))
    }
}

/// The path, if `text` is one. A slash alone does not say so: `8080/tcp`, `tcp/8080` and URLs have one too.
fn socket_path(text: &str) -> Option<&str> {
    if let Some(path) = text.strip_prefix("unix://").or(text.strip_prefix("unix:")) {
        return Some(path).filter(|path| !path.is_empty());
    }
    let (first, rest) = text.split_once('/')?;
    let is_address = first.contains(':') || first.parse::<u64>().is_ok() || first.parse::<Ipv4Addr>().is_ok();
    let is_port = ["tcp", "udp"].contains(&first) && rest.parse::<u64>().is_ok();
    if is_address || is_port { None } else { Some(text) }
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ListenAddress::Tcp(address) => address.fmt(f),
            ListenAddress::Unix(path) => path.display().fmt(f),
        }
    }
}

/// A listener that stays in the host's namespace. Dropping it removes its socket file.
pub struct HostListener {
    /// With the port that the kernel has chosen for port 0.
    pub address: ListenAddress,
    socket: std::os::fd::OwnedFd,
}

impl HostListener {
    pub fn open(address: &ListenAddress) -> Result<HostListener, Error> {
        // Each connection takes two descriptors. The usual limit of 1,024 still works for fewer of them.
        let limit = getrlimit(Resource::Nofile);
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
        HostListener::bind(address).map_err(|error| {
            let message = format!("cannot listen on {address}: {error}");
            let error = match error.kind() {
                io::ErrorKind::AddrInUse => Error::conflict(message),
                _ => Error::failed(message),
            };
            error.hint("choose another port or path with --listen")
        })
    }

    fn bind(address: &ListenAddress) -> io::Result<HostListener> {
        let listener = match address {
            ListenAddress::Tcp(address) => {
                let listener = TcpListener::bind(address)?;
                HostListener { address: ListenAddress::Tcp(listener.local_addr()?), socket: listener.into() }
            }
            ListenAddress::Unix(path) => {
                let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
                if is_socket
                    && UnixStream::connect(path).is_err_and(|e| e.kind() == io::ErrorKind::ConnectionRefused)
                {
                    fs::remove_file(path)?;
                }
                HostListener { socket: UnixListener::bind(path)?.into(), address: address.clone() }
            }
        };
        rustix::io::ioctl_fionbio(&listener.socket, true)?;
        Ok(listener)
    }

    /// Relays all connections.
    pub async fn serve(&self, dialer: Arc<Dialer>) -> Error {
        let served = async {
            match (&self.address, self.socket.try_clone()?) {
                (ListenAddress::Tcp(_), socket) => {
                    let listener = tokio::net::TcpListener::from_std(socket.into())?;
                    relay(
                        axum::serve::ListenerExt::tap_io(listener, |stream| _ = stream.set_nodelay(true)),
                        dialer,
                    )
                    .await
                }
                (ListenAddress::Unix(_), socket) => {
                    relay(tokio::net::UnixListener::from_std(socket.into())?, dialer).await
                }
            }
        };
        let Err(error) = served.await;
        Error::failed(format!("cannot listen on {}: {error}", self.address))
    }
}

impl Drop for HostListener {
    fn drop(&mut self) {
        if let ListenAddress::Unix(path) = &self.address {
            // The next run replaces a file that is left over.
            let _ = fs::remove_file(path);
        }
    }
}

async fn relay(mut listener: impl Listener, dialer: Arc<Dialer>) -> io::Result<std::convert::Infallible> {
    loop {
        let ((mut client, _), dialer) = (listener.accept().await, dialer.clone());
        tokio::spawn(async move {
            match dialer.connect().await {
                // Either end may reset the connection.
                Ok(mut server) => _ = tokio::io::copy_bidirectional(&mut client, &mut server).await,
                Err(why) => note(&format!("closed a connection, because {why}")),
            }
        });
    }
}
