//! Loads the credentials of a node's ports at startup.

use coracle_io::credentials;
use coracle_io::credentials::{CredentialsError, Rejection, Reloaded, Secret};
use coracle_io::tls::{Hosts, NodeTls, Port};

use crate::node::config::Config;

#[derive(Clone, Debug, Default)]
pub(crate) struct Security {
    pub(crate) tls: NodeTls,
    pub(crate) admin_token: Option<Reloaded<Secret>>,
    token_rejection: Rejection,
    /// Set by the service, if it has files with passwords or users.
    pub(crate) service_rejection: Rejection,
}

impl Security {
    /// Loads the credential files of a validated configuration, for a node whose admin port is at
    /// `admin`.
    pub(crate) fn load(config: &Config, admin: Option<&str>) -> Result<Self, CredentialsError> {
        let mut security = Self::default();
        if let Some(file) = config.admin_token_file.clone() {
            let (files, rejection) = (vec![file.clone()], security.token_rejection.clone());
            let token = credentials::watch(files, rejection, move || Secret::read(&file))?;
            security.admin_token = Some(token);
        }
        let Some(files) = &config.tls else { return Ok(security) };
        security.tls = NodeTls::load(files, hosts(config, admin), security.admin_token.is_some())?;
        if files.client_ca.is_some() && files.client_ca == files.ca {
            coracle_wal::log_warn!(
                "clients and nodes share a certificate authority, so any client has full access: \
                 use a separate authority for clients"
            );
        }
        Ok(security)
    }

    /// Returns the errors in the files whose latest contents are not in use.
    pub(crate) fn rejected_files(&self) -> Vec<CredentialsError> {
        let others = [&self.token_rejection, &self.service_rejection];
        let others = others.into_iter().filter_map(|it| it.load().as_deref().cloned());
        self.tls.rejected().into_iter().chain(others).collect()
    }

    /// Checks that a client of the peer port has credentials as strong as the admin port requires.
    pub(crate) fn admit_operator(&self, token: Option<&Secret>) -> Result<(), &'static str> {
        match (&self.admin_token, token) {
            // The client has shown a certificate from the cluster's authority.
            _ if !takes_plain_text(self.tls.peers.as_ref()) => Ok(()),
            (Some(ours), Some(theirs)) if **ours.load() == *theirs => Ok(()),
            (Some(_), Some(_)) => Err("the admin token is wrong"),
            (Some(_), None) => Err("backups and restores need the admin token"),
            (None, _) if takes_plain_text(self.tls.admin.as_ref()) => Ok(()),
            (None, _) => Err("backups and restores need a certificate: use coraclectl, or \
                require TLS on the peer port"),
        }
    }
}

fn hosts(config: &Config, admin: Option<&str>) -> Hosts {
    let own = config.own_member().expect("a validated configuration lists the node itself");
    let admin = admin.and_then(|address| address.rsplit_once(':')).map(|(host, _)| host.to_owned());
    Hosts { client: own.client_host.clone(), peer: own.peer_host.clone(), admin }
}

fn takes_plain_text(port: Option<&Port>) -> bool {
    port.is_none_or(|port| port.takes_plain_text)
}
