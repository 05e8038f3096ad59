//! [`ClientBuilder`], which starts a client.

use std::time::Duration;

use coracle_engine::call::pending;
use coracle_engine::core::Pending;
use coracle_io::any::AnyEnv;
use coracle_io::runtime::{self, host_port, with_tls};
use coracle_io::tls::Connector;

use super::{Client, ClientError, THREAD_ENDED, run};
use crate::limits::{CLIENT_TIMEOUT, CLIENT_TIMEOUT_MAX};

/// A builder for a [`Client`], created by [`Client::builder`].
#[derive(Clone, Debug)]
#[must_use = "a builder does nothing until it connects"]
pub struct ClientBuilder {
    addresses: Vec<String>,
    tls: Option<Connector>,
    timeout: Duration,
}

impl ClientBuilder {
    pub(super) fn new(addresses: Vec<String>) -> Self {
        Self { addresses, tls: None, timeout: CLIENT_TIMEOUT }
    }

    /// Sets the timeout for connecting and for each request, including retries. The default is 10 s
    /// and the maximum is one day.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout.min(CLIENT_TIMEOUT_MAX);
        self
    }

    /// Enables TLS. The nodes require a client certificate issued by the cluster's CA.
    pub fn tls(mut self, connector: impl Into<Option<Connector>>) -> Self {
        self.tls = connector.into();
        self
    }

    /// Connects to the cluster. Resolves once any node has responded.
    ///
    /// # Errors
    /// [`ClientError::Address`], [`ClientError::Start`], or [`ClientError::Unavailable`] after the
    /// timeout.
    pub fn connect(self) -> Pending<Client, ClientError> {
        self.start().unwrap_or_else(|error| Pending::ready(Err(error)))
    }

    fn start(self) -> Result<Pending<Client, ClientError>, ClientError> {
        let Self { addresses, tls, timeout } = self;
        if addresses.is_empty() {
            return Err(ClientError::Address(String::new()));
        }
        let seeds =
            addresses.into_iter().map(|text| host_port(&text).ok_or(ClientError::Address(text)));
        let seeds = seeds.collect::<Result<_, _>>()?;
        let (answer, pending) = pending::channel(ClientError::Start(THREAD_ENDED.to_owned()));
        let started = runtime::spawn_client(move |env| {
            run(AnyEnv::Real(with_tls(&env, None, tls)), seeds, timeout, answer)
        });
        started.map(|()| pending).map_err(|error| ClientError::Start(error.to_string()))
    }
}
