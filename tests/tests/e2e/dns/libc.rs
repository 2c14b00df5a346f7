//! Name servers for public names, and clients that look names up as glibc and musl do.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use tests::process::{self, Background};
use tests::{Host, eventually, seconds, want};

pub const PUBLIC_ADDRESS: &str = "192.0.2.80";
/// The client is built twice: musl queries all name servers at once, and glibc queries them in order.
pub const COMPILERS: [&str; 2] = ["musl-gcc", "cc"];

/// Assigns the name server addresses in this machine's resolv.conf to the test host, so that dnsmasq gets the queries.
const ADD_NAME_SERVER_ADDRESSES: &str = "
for server in $(cat /etc/resolv.conf /run/systemd/resolve/resolv.conf | sed -n 's/^nameserver//p'); do
  ip address replace $server dev lo
done";

/// Builds a client for each of the [`COMPILERS`], and returns their directory.
pub fn build_clients(host: &Host) -> PathBuf {
    process::need(&COMPILERS);
    let clients = host.dir().join("clients");
    fs::create_dir(&clients).unwrap();

    for compiler in COMPILERS {
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/dns/clients/stub.c");
        host.run(compiler, &["-static", source, "-o", &clients.join(compiler).display().to_string()]).ok();
    }
    clients
}

/// A name server that resolves one name to [`PUBLIC_ADDRESS`], and has a TXT record there that is too large for UDP.
pub struct PublicServer {
    _process: Background,
    log: PathBuf,
}

impl PublicServer {
    /// Starts it in the place of the host's name servers.
    pub fn of_host(host: &Host, name: &str) -> PublicServer {
        host.run("sh", &["-c", ADD_NAME_SERVER_ADDRESSES]);
        PublicServer::start(host, "--interface=lo", name)
    }

    /// Starts it at an address that the host's containers reach.
    pub fn at(host: &Host, address: &str, name: &str) -> PublicServer {
        host.netns().run("ip link add corp up type bridge");
        host.netns().run(&format!("ip address add {address} dev corp"));
        PublicServer::start(host, &format!("--listen-address={address}"), name)
    }

    fn start(host: &Host, listen: &str, name: &str) -> PublicServer {
        process::need(&["dnsmasq"]);
        let log = host.dir().join(format!("{name}.log"));
        let mut dnsmasq = host.netns().command("dnsmasq");
        dnsmasq.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/"]);
        dnsmasq.args(["--bind-interfaces", listen, "--log-queries"]);
        dnsmasq.arg(format!("--host-record={name},{PUBLIC_ADDRESS}"));
        for letter in ["a", "b", "c", "d", "e", "f", "g", "h"] {
            dnsmasq.arg(format!("--txt-record={name},{}", letter.repeat(250)));
        }
        dnsmasq.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap());

        let server = PublicServer { _process: Background::start(dnsmasq, ""), log };
        eventually(seconds(10), "dnsmasq has started", || {
            want(server.log().contains("started"), server.log())
        });
        server
    }

    /// Has a line such as `query[A] example.org from 127.0.0.1` for each query.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }
}
