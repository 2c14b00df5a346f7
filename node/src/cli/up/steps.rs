//! The steps of `warren up` before it starts the agent, in their order.

use std::path::Path;

use gossip::invitation::Token;
use node_daemon::ports::shared_vxlan_port;
use node_daemon::process;
use node_features::region::address;
use node_state::config::{Config, DEFAULT_PATH};
use node_state::error::Error;

use super::UpArgs;
use crate::cli::output;
use crate::setup::choices::{check_gossip_port, check_vxlan_port, choose, ensure_certificate};
use crate::setup::config_document::ConfigDocument;
use crate::setup::files::InstalledFiles;
use crate::setup::firewall::{self, Blockage, HostPort};
use crate::setup::init::{InitSystem, image, systemd};
use crate::setup::membership::{Membership, is_agent_running};
use crate::setup::progress::Progress;
use crate::setup::{host_key, join, orchestrators, via};

/// A host that is being set up. A step that returns a `bool` says whether it has changed anything.
pub(super) struct HostSetup<'a> {
    args: &'a UpArgs,
    token: Option<Token>,
    pub(super) settings: ConfigDocument,
    pub(super) config: Config,
    pub(super) files: InstalledFiles,
    pub(super) init: InitSystem,
    pub(super) progress: Progress,
}

impl HostSetup<'_> {
    /// Chooses the settings and the init system, and checks that both can be written.
    pub(super) fn choose(args: &UpArgs, token: Option<Token>) -> Result<HostSetup<'_>, Error> {
        let progress = Progress::new(output::note);
        let mut settings = ConfigDocument::read(Path::new(DEFAULT_PATH))?;
        if image::is_inside() {
            image::configure(&mut settings)?;
        }

        let config = choose(&args.choices, token.as_ref(), &mut settings)?;
        if !config.ephemeral && token.as_ref().is_some_and(Token::is_ephemeral) {
            output::note(
                "this machine is a host already, so it does not become ephemeral; for that, run `warren down` first",
            );
        }
        args.choices.check_limit(token.as_ref(), &config)?;
        orchestrators::choose(&args.kubernetes, &mut settings)?;

        let files = InstalledFiles::new(&config.state_dir);
        let init = InitSystem::choose(args.openrc, &files)?;
        settings.check_writable()?;
        Ok(HostSetup { args, token, settings, config, files, init, progress })
    }

    /// An agent in a restart loop is stopped first, because it has the port now and then.
    pub(super) fn check_gossip_port(&mut self) -> Result<(), Error> {
        if self.init == InitSystem::Systemd {
            systemd::stop_failing(&mut self.progress)?;
        }

        if !is_agent_running(&self.config) {
            check_gossip_port(&self.config, None)?;
        } else if self.args.choices.port.is_some() {
            check_gossip_port(&self.config, Membership::read(&self.config)?.agent_pid())?;
        }
        Ok(())
    }

    /// Completes an interrupted join, and uses the token.
    pub(super) fn join(&mut self) -> Result<bool, Error> {
        let config = &self.config;
        let mut has_joined = host_key::complete(&config.tls)?;
        if self.args.open_firewall && self.args.choices.wait {
            // The inviting host's call has to get in. The region's VXLAN port is not known yet.
            firewall::open(config, &[HostPort::Udp(config.gossip.listen.port())], None, output::note)?;
        }

        if let Some(token) = &self.token {
            has_joined |=
                join::join(token, &self.args.choices, config, &mut self.settings, &mut self.progress)?;
        }
        Ok(has_joined)
    }

    pub(super) fn relocate(&mut self) -> Result<bool, Error> {
        via::relocate(&self.args.choices, &self.config, &mut self.settings)
    }

    /// The host's address follows from its seeds, so it is known only now.
    pub(super) fn check_underlay(&mut self) -> Result<(), Error> {
        self.config = self.settings.check(&address::find)?;
        process::check_underlay(&self.config)?;
        check_vxlan_port(&self.config)
    }

    /// Without `--open-firewall`, this only says how.
    pub(super) fn open_firewall(&self) -> Result<bool, Error> {
        let config = &self.config;
        if self.args.open_firewall {
            return firewall::open(config, &firewall::ports_with_guests(config), None, output::note);
        }

        if let Some(Blockage { what, command }) = firewall::blockage(config) {
            output::note(&format!(
                "{what}, which other hosts need: run `{command}` in a root shell, or add --open-firewall"
            ));
        }
        Ok(false)
    }

    /// A host without a token issues its own certificate.
    pub(super) fn certify(&self) -> Result<bool, Error> {
        Ok(self.token.is_none() && ensure_certificate(&self.config, &self.settings)?)
    }

    pub(super) fn read_membership(&self) -> Result<Membership, Error> {
        let running = Membership::read(&self.config)?;
        if let Some(shared) = shared_vxlan_port(self.config.underlay.vxlan_port, running.members > 0) {
            output::note(&shared);
        }
        Ok(running)
    }

    pub(super) fn install_orchestrators(&self) -> Result<bool, Error> {
        match orchestrators::install(&self.config, &self.files) {
            // Nobody has asked for Nomad.
            Err(error) if self.config.kubernetes.networks.is_empty() => {
                output::note(&format!("Nomad cannot use this warren yet: {}", error.one_line()));
                Ok(false)
            }
            installed => installed,
        }
    }
}
