//! `warren guest add`.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};

use gossip::id::{IdOrName, NetworkId, ProcessType};
use node_api::client::Client;
use node_features::guests::{AddedGuest, GuestRequest};
use node_state::error::Error;
use node_state::text::duration;
use rustix::fs::{FileType, Mode};

use super::{name, networks, qr};
use crate::cli::invite::seconds;
use crate::cli::output::{self, Output};
use crate::cli::up::require_root;
use crate::setup::config_document::config_or_defaults;
use crate::setup::firewall::{self, Access, Blockage, Firewall, HostPort};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "The file goes to standard output, and a terminal also gets it as a QR code. It has the device's \
    private key, and is shown only once. WireGuard's apps take file names of up to 15 characters before `.conf`."
)]
pub struct AddGuestArgs {
    /// A name for one device, such as alice or alice-phone; rules call it NAME.guest
    #[arg(value_parser = name)]
    name: ProcessType,
    /// A private network that it may reach; repeat for up to 8
    #[arg(long = "network", value_name = "NETWORK", value_delimiter = ',', required = true)]
    networks: Vec<IdOrName<NetworkId>>,
    /// The name or address at which the device reaches this host [default: this host's address, and guests.port]
    #[arg(long, value_name = "HOST[:PORT]")]
    endpoint: Option<String>,
    /// End its access after this time, such as 8h or 30d [default: no end]
    #[arg(long = "for", value_name = "TIME", value_parser = seconds)]
    lifetime_s: Option<u64>,
    /// Leave the device's DNS as it is; private names then do not resolve
    #[arg(long)]
    no_dns: bool,
    /// Open the guests' port in ufw or firewalld; `warren down` closes it
    #[arg(long)]
    open_firewall: bool,
}

pub fn run(client: &Client, args: &AddGuestArgs, out: &Output) -> Result<(), Error> {
    if out.format_name() == "name" {
        return Err(Error::invalid("--output name would lose the guest's file")
            .hint("leave it out, or use --output json"));
    }
    if args.open_firewall {
        require_root()?;
    }

    let request = GuestRequest {
        name: args.name.clone(),
        networks: args.networks.clone(),
        endpoint: args.endpoint.clone(),
        lifetime_s: args.lifetime_s,
        no_dns: args.no_dns,
    };
    let mut added: AddedGuest = client.post("/v1/guests", &request)?;
    if let Err(error) = check_firewall(&mut added, args.open_firewall).and_then(|()| print_file(&added, out))
    {
        client.delete(&format!("/v1/guests/{}", args.name))?;
        return Err(Error { message: format!("{}, so the guest was removed again", error.message), ..error });
    }

    if out.is_for_people() {
        describe(&added, args);
        if io::stdout().is_terminal() {
            print_code(&added.file);
        }
    }
    Ok(())
}

/// Opens the port, or adds a note if it is closed.
fn check_firewall(added: &mut AddedGuest, opens: bool) -> Result<(), Error> {
    let ports = [HostPort::Udp(added.port)];
    if opens {
        firewall::open(&config_or_defaults()?, &ports, None, output::note)?;
        return Ok(());
    }

    if let Ok(config) = config_or_defaults()
        && let Some(firewall) = Firewall::of_host(&config)
        && let Some(Blockage { what, command }) =
            firewall.blockage(&ports, &BTreeSet::new(), Access::Restricted)
    {
        added
            .notes
            .insert(0, format!("{what}, so the device cannot connect yet: run `{command}` in a root shell"));
    }
    Ok(())
}

fn print_file(added: &AddedGuest, out: &Output) -> Result<(), Error> {
    // A shell creates a file that all users can read. One with content, such as a log, is not ours to change.
    let is_new_file = rustix::fs::fstat(io::stdout()).is_ok_and(|file| {
        FileType::from_raw_mode(file.st_mode) == FileType::RegularFile && file.st_size == 0
    });
    if is_new_file && let Err(error) = rustix::fs::fchmod(io::stdout(), Mode::RUSR | Mode::WUSR) {
        output::note(&format!(
            "other users may be able to read the file, because its mode cannot be changed: {error}"
        ));
    }

    // One write, so that a reader who stops early, such as `head`, does not undo the guest at random.
    let lines = out.lines(added, "", || added.file.lines().map(str::to_owned).collect());
    output::write(lines.join("\n") + "\n");
    if output::has_ended() {
        return Err(Error::failed("the guest's file could not be written")
            .hint("check where the output goes, and run this again"));
    }
    Ok(())
}

fn describe(added: &AddedGuest, args: &AddGuestArgs) {
    let row = &added.row;
    let (host, port) =
        row.endpoint.as_deref().and_then(|endpoint| endpoint.rsplit_once(':')).unwrap_or_default();
    let term = args.lifetime_s.map(|seconds| format!(", for {}", duration(seconds))).unwrap_or_default();
    output::say(&format!(
        "{} reaches {} through {host}, UDP port {port}{term}.",
        row.name,
        networks(row).join(" and ")
    ));
    if !args.no_dns
        && let Some(network) = row.networks.iter().find_map(IdOrName::name)
    {
        output::say(&format!("On the device, open http://APP.{network}.internal:PORT/"));
    }

    if port != added.port.to_string() {
        output::note(&format!(
            "this host listens on UDP port {}: a router has to forward port {port} to it",
            added.port
        ));
    }
    for note in &added.notes {
        output::note(note);
    }
}

fn print_code(file: &str) {
    let Some(picture) = qr::draw(file) else {
        output::note("the file is too long for a QR code: copy its text to the device");
        return;
    };
    output::write(&picture.text);

    let is_too_small = rustix::termios::tcgetwinsize(io::stdout()).is_ok_and(|size| {
        size.ws_col != 0
            && (usize::from(size.ws_col) < picture.columns || usize::from(size.ws_row) <= picture.rows)
    });
    if is_too_small {
        output::note(&format!(
            "the code needs {} columns and {} rows: enlarge the window",
            picture.columns, picture.rows
        ));
    }
}
