//! The paths of the router, and the reading of their parameters, headers and bodies.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::extract::{DefaultBodyLimit, FromRequest, FromRequestParts, Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::sse::{KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{Router, get, post};
use bytes::Bytes;
use futures_util::StreamExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::calls::{self, Calls, Outcome, Request, Verb};
use super::events::{self, Feeds, Origin};
use super::failure::{Failure, JSON};
use super::limits::{BATCH_MAX, BODY_BYTES_MAX};
use super::shards::{Choice, Target};

type Incoming = axum::extract::Request;

const IDEMPOTENCY_KEY: &str = "Idempotency-Key";
const LAST_EVENT_ID: &str = "Last-Event-ID";

/// The kinds that a router serves, by name.
#[derive(Default)]
pub(super) struct Served {
    pub(super) calls: BTreeMap<String, Arc<dyn Calls>>,
    pub(super) feeds: BTreeMap<String, Arc<dyn Feeds>>,
    pub(super) streams_max: usize,
    pub(super) open_streams: AtomicUsize,
}

pub(super) fn router(served: Served) -> Router {
    let single = |verb| post(move |State(served), request| single(served, verb, request));
    let batch = |verb| post(move |State(served), request| batch(served, verb, request));
    Router::new()
        .route("/{coracle_kind}/write", single(Verb::Write))
        .route("/{coracle_kind}/read", single(Verb::Read))
        .route("/{coracle_kind}/write-batch", batch(Verb::Write))
        .route("/{coracle_kind}/read-batch", batch(Verb::Read))
        .route("/{coracle_kind}/events", get(stream))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .with_state(Arc::new(served))
}

/// The embedder may mount the router below parameters of its own.
#[derive(Deserialize)]
struct KindInPath {
    coracle_kind: String,
}

/// The parts of a request that all paths have.
struct Head<'a, T: ?Sized> {
    kind: &'a T,
    target: Option<Target>,
}

impl<'a, T: ?Sized> Head<'a, T> {
    async fn read(
        kinds: &'a BTreeMap<String, Arc<T>>,
        request: Incoming,
    ) -> Result<(Self, Incoming), Failure> {
        let (mut parts, body) = request.into_parts();
        let path = Path::<KindInPath>::from_request_parts(&mut parts, &()).await;
        let name = path.map_err(|it| Failure::bad_request(it.body_text()))?.0.coracle_kind;
        let Some(kind) = kinds.get(&name) else {
            let message = format!("this path is not served for the kind {name:?}");
            return Err(Failure::not_applied(StatusCode::NOT_FOUND, message));
        };
        let request = Incoming::from_parts(parts, body);
        let target = parameters::<Choice>(&request)?.target()?;
        Ok((Self { kind, target }, request))
    }
}

fn parameters<T: DeserializeOwned>(request: &Incoming) -> Result<T, Failure> {
    let parsed = Query::try_from_uri(request.uri());
    Ok(parsed.map_err(|rejection| Failure::bad_request(rejection.body_text()))?.0)
}

fn lacks_target() -> Failure {
    Failure::bad_request("choose a shard, with `key` or `shard`")
}

/// Returns the value of a header that may be given once, in ASCII.
fn text_of<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, Failure> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    match (value.to_str(), values.next()) {
        (Ok(text), None) => Ok(Some(text)),
        // Callers encode other characters in different ways, so an id would not be the same in all languages.
        _ => Err(Failure::bad_request(format!("`{name}` must be given once, in ASCII"))),
    }
}

fn request_id(headers: &HeaderMap) -> Result<Option<String>, Failure> {
    let Some(key) = text_of(headers, IDEMPOTENCY_KEY)? else { return Ok(None) };
    // The specification has quotes around the key, and most callers do not.
    match key.strip_prefix('"').and_then(|it| it.strip_suffix('"')).unwrap_or(key) {
        "" => Err(Failure::bad_request(format!("`{IDEMPOTENCY_KEY}` is empty"))),
        key => Ok(Some(key.to_owned())),
    }
}

/// A page of another site can send a form with a user's cookies, but not with this type.
async fn json_body(request: Incoming) -> Result<Bytes, Failure> {
    let given = text_of(request.headers(), header::CONTENT_TYPE.as_str())?.unwrap_or_default();
    let media_type = given.split(';').next().unwrap_or_default().trim();
    if !media_type.eq_ignore_ascii_case("application/json") {
        let message = "send the header `Content-Type: application/json`";
        return Err(Failure::not_applied(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }
    Bytes::from_request(request, &()).await.map_err(|rejection| match rejection.status() {
        status @ StatusCode::PAYLOAD_TOO_LARGE => {
            Failure::not_applied(status, format!("a body has at most {} MiB", BODY_BYTES_MAX >> 20))
        }
        status => Failure::not_applied(status, rejection.body_text()),
    })
}

fn respond(json: String) -> Response {
    ([(header::CONTENT_TYPE, JSON)], json).into_response()
}

async fn single(served: Arc<Served>, verb: Verb, request: Incoming) -> Result<Response, Failure> {
    let (Head { kind, target }, request) = Head::read(&served.calls, request).await?;
    let (target, id) = (target.ok_or_else(lacks_target)?, request_id(request.headers())?);
    let json = json_body(request).await?;
    let mut outcomes = calls::run(kind, verb, &[Request { target, id, json }]).await;
    let reply = outcomes.pop().expect("each request has an outcome")?;
    Ok(respond(Box::<str>::from(reply).into_string()))
}

/// An item of a batch.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Item<'a> {
    key: Option<String>,
    shard: Option<String>,
    id: Option<String>,
    #[serde(borrow, default, deserialize_with = "even_if_null")]
    command: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "even_if_null")]
    query: Option<&'a RawValue>,
}

fn even_if_null<'de, D: Deserializer<'de>>(json: D) -> Result<Option<&'de RawValue>, D::Error> {
    Deserialize::deserialize(json).map(Some)
}

impl Item<'_> {
    /// `common` is the target in the URL. An item cannot replace it, because the embedder may have checked it.
    fn into_request(
        self,
        verb: Verb,
        common: Option<&Target>,
        body: &Bytes,
    ) -> Result<Request, Failure> {
        let target = match (Choice { key: self.key, shard: self.shard }.target()?, common) {
            (Some(_), Some(_)) => return Err(Failure::bad_request("the URL has chosen the shard")),
            (own, common) => own.or_else(|| common.cloned()).ok_or_else(lacks_target)?,
        };
        let json = match (verb, self.command, self.query) {
            (Verb::Write, Some(json), None) | (Verb::Read, None, Some(json)) => json,
            (Verb::Write, ..) => {
                return Err(Failure::bad_request("it needs `command`, and no `query`"));
            }
            (Verb::Read, ..) => {
                return Err(Failure::bad_request("it needs `query`, and no `command`"));
            }
        };
        Ok(Request { target, id: self.id, json: body.slice_ref(json.get().as_bytes()) })
    }
}

async fn batch(served: Arc<Served>, verb: Verb, request: Incoming) -> Result<Response, Failure> {
    let (Head { kind, target }, request) = Head::read(&served.calls, request).await?;
    if verb == Verb::Write && request.headers().contains_key(IDEMPOTENCY_KEY) {
        // An id by position would be another one if the caller repeated only a part of the batch.
        let message = format!("a batch takes no `{IDEMPOTENCY_KEY}`: give each item an `id`");
        return Err(Failure::bad_request(message));
    }
    let body = json_body(request).await?;
    let items: Vec<&RawValue> = serde_json::from_slice(body.trim_prefix("\u{feff}".as_bytes()))
        .map_err(|error| Failure::bad_request(format!("a batch is a JSON array: {error}")))?;
    if items.len() > BATCH_MAX {
        let message = format!("a batch has at most {BATCH_MAX} items, not {}", items.len());
        return Err(Failure::not_applied(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    let mut requests = Vec::with_capacity(items.len());
    for (at, item) in items.into_iter().enumerate() {
        let item = serde_json::from_str::<Item<'_>>(item.get());
        let request = item
            .map_err(|error| Failure::bad_request(error.to_string()))
            .and_then(|item| item.into_request(verb, target.as_ref(), &body));
        requests.push(request.map_err(|failure| failure.in_item(at))?);
    }
    let results = Vec::from_iter(calls::run(kind, verb, &requests).await.iter().map(json_of));
    Ok(respond(format!("[{}]", results.join(","))))
}

fn json_of(outcome: &Outcome) -> String {
    match outcome {
        Ok(reply) => format!(r#"{{"status":200,"reply":{reply}}}"#),
        Err(failure) => failure.json(),
    }
}

#[derive(Deserialize)]
struct StreamParameters {
    start: Option<String>,
}

/// Counts a stream for as long as it is open.
struct OpenStream(Arc<Served>);

impl OpenStream {
    fn admit(served: &Arc<Served>) -> Result<Self, Failure> {
        let others = served.open_streams.fetch_add(1, Ordering::Relaxed);
        let stream = Self(served.clone());
        if others >= served.streams_max {
            let message = format!("this server has its maximum of {} streams", served.streams_max);
            return Err(Failure::not_applied(StatusCode::SERVICE_UNAVAILABLE, message));
        }
        Ok(stream)
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.open_streams.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn stream(State(served): State<Arc<Served>>, request: Incoming) -> Result<Response, Failure> {
    let (Head { kind, target }, request) = Head::read(&served.feeds, request).await?;
    let target = target.ok_or_else(lacks_target)?;
    let origin = match text_of(request.headers(), LAST_EVENT_ID)?.filter(|id| !id.is_empty()) {
        Some(id) => Origin::After(id.parse().map_err(|_| {
            Failure::bad_request(format!("`{LAST_EVENT_ID}` is not the id of one of these events"))
        })?),
        None => {
            parameters::<StreamParameters>(&request)?.start.as_deref().unwrap_or("first").parse()?
        }
    };
    let counted = OpenStream::admit(&served);
    let opened = match &counted {
        Ok(_) => events::open(kind, &target, origin).await,
        Err(failure) => Err(failure.clone()),
    };
    let events = events::to_stream(opened, origin)?.map(move |event| {
        let _ = &counted;
        Ok::<_, Infallible>(event)
    });
    // Comments keep proxies from closing an idle stream, and show that a reader has left.
    Ok(Sse::new(events).keep_alive(KeepAlive::default()).into_response())
}
