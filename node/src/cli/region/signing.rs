//! Signs statements about the region with the key of its CA or of an issuer, and submits them to the agent.

use std::path::{Path, PathBuf};

use gossip::trust::authority::Authority;
use gossip::trust::key::SigningKey;
use gossip::trust::{Statements, Trust};
use node_api::client::Client;
use node_api::{RegionDetail, SignedStatements};
use node_features::certificates;
use node_state::error::Error;

/// Maximum number of revocations per request.
const BATCH: usize = 100;

#[derive(Debug, Default, clap::Args)]
pub struct SigningArgs {
    /// Directory with ca.key [default: the agent's state directory]
    #[arg(long)]
    dir: Option<PathBuf>,
}

impl SigningArgs {
    /// The directory with the CA's files.
    pub fn dir<'a>(&'a self, region: &'a RegionDetail) -> &'a Path {
        self.dir.as_deref().unwrap_or(&region.state_dir)
    }

    /// The region's newest CA.
    pub fn ca(&self, region: &RegionDetail, trust: &Trust) -> Result<Authority, Error> {
        let dir = self.dir(region);
        certificates::authority(dir, None, trust)?.ok_or_else(|| {
            if trust.is_replacing_ca() {
                return Error::permission_denied(format!("{} does not contain the new CA's key", dir.display()))
                    .hint("run the command on the host on which you ran `warren region new-ca`");
            }
            if trust.authorities().is_rotating() {
                return Error::permission_denied(format!("{} does not contain the new CA's key", dir.display())).hint(
                    "use the directory in which the rotation started, which holds ca-next.key. If that file is lost, run \
                     `warren region rotate --restart`",
                );
            }

            let mut hint = "run the command on the region's first host, or use `--dir` with the directory containing ca.key".to_owned();
            if dir.join(certificates::NEXT_CA_KEY).exists() {
                hint += ". After `warren region new-ca FILE`, first run `warren region adopt FILE` here";
            }
            Error::permission_denied(format!("{} does not contain the CA key for region {}", dir.display(), region.region)).hint(hint)
        })
    }

    /// The CA if its key is in the directory, or else this host if it is an issuer.
    pub fn authority(&self, region: &RegionDetail, trust: &Trust) -> Result<Authority, Error> {
        let (dir, host_key) = (self.dir(region), SigningKey::from_pem_file(&region.key_file).ok());
        certificates::authority(dir, host_key.as_ref(), trust)?.ok_or_else(|| {
            let issuers: Vec<&str> =
                region.authorities.iter().filter_map(|issuer| Some(issuer.host.as_ref()?.as_str())).collect();
            let elsewhere = match issuers[..] {
                [] => String::new(),
                _ => format!(", or run the command on {}", issuers.join(" or ")),
            };
            let message = format!("{} has no signing key for region {}", dir.display(), region.region);
            Error::permission_denied(message)
                .hint(format!("use `--dir` with the directory containing ca.key{elsewhere}"))
        })
    }
}

/// Submits statements to the agent, which passes them on to the other hosts. Returns the region after the change.
pub fn publish(client: &Client, statements: &Statements) -> Result<RegionDetail, Error> {
    let batches = statements.revocations.chunks(BATCH).map(<[_]>::to_vec);
    let batches = batches.chain(statements.revocations.is_empty().then(Vec::new));
    for revocations in batches {
        let batch = Statements { revocations, ..statements.clone() };
        client.post::<RegionDetail>("/v1/region/statements", &SignedStatements(batch))?;
    }
    client.get("/v1/region")
}
