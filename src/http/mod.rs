//! Serves the typed machines of an [`App`] over HTTP, in JSON. It needs the feature `http`.
//!
//! [`Routes`] makes an axum router, which opens no port and checks no credentials. The [guide](crate::guide::http)
//! describes its requests.

mod calls;
mod events;
mod failure;
mod limits;
mod requests;
mod shards;

use std::sync::Arc;

use axum::Router;

use self::calls::TypedCalls;
use self::events::TypedFeeds;
use self::limits::STREAMS;
use self::requests::Served;
use self::shards::Shards;
use crate::app::{App, Mismatch};
use crate::client::Client;
use crate::typed::machine::{Emits, Machine};

/// Lists the kinds that a router serves. Callers can reach no others.
///
/// ```no_run
/// # use coracle::{App, Client, Context, Kind, Machine, Tables};
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Bank {}
/// # impl Machine for Bank {
/// #   type Command = (); type Query = (); type Reply = (); type Error = ();
/// #   fn apply(&mut self, _: &mut Context<Self>, (): ()) -> Result<(), ()> { Ok(()) }
/// #   fn query(&self, _: &Tables, (): ()) -> Result<(), ()> { Ok(()) }
/// # }
/// let app = App::new().fixed("banks", Kind::of::<Bank>(), 16);
/// let client = Client::builder(["10.0.0.1:8000"]).connect().wait()?;
/// let banks = coracle::http::Routes::new(&app, client).calls::<Bank>("banks").build()?;
/// let site: axum::Router = axum::Router::new().nest("/api", banks);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "routes do nothing until they are built"]
pub struct Routes {
    app: App,
    client: Client,
    served: Served,
    mistake: Option<RoutesError>,
}

/// A kind that [`Routes`] cannot serve.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RoutesError {
    /// The application has no kind with this name.
    #[error(
        "the application has no kind {0:?}: use the name that `App::kind`, `group` or `fixed` has"
    )]
    UnknownKind(String),
    /// The kind with this name runs another machine.
    #[error("the kind {0:?} runs another machine: list it with the type that its `Kind` has")]
    OtherMachine(String),
}

impl Routes {
    /// Starts with no kind. Requests go through `client`, and have its timeout.
    pub fn new(app: &App, client: Client) -> Self {
        let served = Served { streams_max: STREAMS, ..Served::default() };
        Self { app: app.clone(), client, served, mistake: None }
    }

    /// Serves all commands and queries of the `kind` with this name, whose machine is `M`.
    pub fn calls<M: Machine>(mut self, kind: &str) -> Self {
        let calls = TypedCalls::<M>::new(self.shards(kind));
        self.served.calls.insert(kind.to_owned(), Arc::new(calls));
        self
    }

    /// Serves the feeds of the `kind` with this name, whose machine is `M`.
    pub fn events<M: Emits>(mut self, kind: &str) -> Self {
        let feeds = TypedFeeds::<M>(self.shards(kind));
        self.served.feeds.insert(kind.to_owned(), Arc::new(feeds));
        self
    }

    /// Sets how many streams of events may be open at once. The default is 1,024.
    pub fn max_streams(mut self, streams: usize) -> Self {
        self.served.streams_max = streams;
        self
    }

    /// Returns the router. Put your own authentication in front of it.
    ///
    /// # Errors
    /// A listed kind does not exist, or has another machine.
    pub fn build<S: Clone + Send + Sync + 'static>(self) -> Result<Router<S>, RoutesError> {
        match self.mistake {
            Some(mistake) => Err(mistake),
            None => Ok(requests::router(self.served).with_state(())),
        }
    }

    fn shards<M: Machine>(&mut self, kind: &str) -> Shards<M> {
        let mistake = self.app.check_machine::<M>(kind).err().map(|mismatch| match mismatch {
            Mismatch::UnknownKind => RoutesError::UnknownKind(kind.to_owned()),
            Mismatch::OtherMachine => RoutesError::OtherMachine(kind.to_owned()),
        });
        self.mistake = self.mistake.take().or(mistake);
        Shards::new(self.client.clone(), kind, self.app.group_size(kind))
    }
}

coracle_base::opaque_debug!(Routes);
