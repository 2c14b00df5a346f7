//! `hello`, the web server in the demo's containers.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Ipv6Addr, TcpListener, TcpStream};
use std::process::ExitCode;

/// The demo is this server when it is started under this name.
pub const PROGRAM: &str = "hello";

/// Answers every request on port 80 with the name of the host.
pub fn serve() -> io::Result<ExitCode> {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, 80))?;
    for stream in listener.incoming().flatten() {
        std::thread::spawn(move || answer(&stream));
    }
    Ok(ExitCode::SUCCESS)
}

fn answer(mut stream: &TcpStream) -> io::Result<()> {
    BufReader::new(stream).lines().map_while(Result::ok).find(String::is_empty);
    let body = format!("Hello from {}\n", rustix::system::uname().nodename().to_string_lossy());
    write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())
}
