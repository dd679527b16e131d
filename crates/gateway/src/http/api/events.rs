//! `GET /v1/events`: server-sent events.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    Extension,
    extract::State,
    http::{HeaderMap, HeaderName, HeaderValue, header},
    response::{IntoResponse, Response, Sse, sse},
};
use fencegate::{
    FenceName,
    internal::handler::problem::{ApiError, types::*},
};
use futures::{Stream, StreamExt, stream};
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};
use utoipa::IntoParams;

use super::leases::draining;
use crate::http::{Gateway, auth::*, events::*, extract::*, openapi::*};

/// How often something is sent, so that the client and all proxies know that the connection is alive.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// How long a client waits before it reconnects.
const RECONNECT_DELAY: Duration = Duration::from_secs(2);

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct EventQuery {
    /// Only events of this fence.
    fence: Option<String>,
    /// Only events of fences with this prefix.
    #[serde(default)]
    prefix: String,
    /// Only these kinds, separated by commas: acquired, released, force-released, lost, written, refused.
    kinds: Option<String>,
    /// For polling: send up to this many of the newest events that the gateway still has, and end the stream.
    /// `Last-Event-ID` has no effect then.
    #[param(value_type = Option<u32>, minimum = 1, maximum = 1000)]
    limit: Option<String>,
}

/// The events that a client wants and may see.
struct EventFilter {
    client: Principal,
    fence: Option<FenceName>,
    prefix: String,
    kinds: Vec<EventKind>,
}

/// Listen to events
///
/// Server-sent events of the leases and writes that pass through this gateway, on fences that the client may
/// read: `acquired`, `released`, `force-released`, `lost`, `written`, `refused`. `missed` means that there
/// were more, `draining` that the gateway is shutting down. The stream ends when the client's credential
/// expires, and when the gateway reloads its clients: reconnect with `Last-Event-ID`.
#[utoipa::path(
    get, path = "/v1/events", operation_id = "listen", tag = "monitoring",
    params(EventQuery, parameters::LastEventId),
    responses((status = 200, description = "A stream, endless unless it has a `limit`", body = String,
               content_type = "text/event-stream"),
              responses::Listen),
)]
pub(super) async fn listen(
    State(gateway): State<Arc<Gateway>>,
    client: Principal,
    Extension(authenticated): Extension<AuthenticatedClient>,
    StrictQuery(query): StrictQuery<EventQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let last_id = headers.get("last-event-id").map(|value| {
        let id = value.to_str().unwrap_or_default().parse();
        let detail = "Last-Event-ID must be the id of an event, as it was received";
        id.map_err(|()| ApiError::new(HEADER_MALFORMED, detail))
    });
    let last_id: Option<EventId> = last_id.transpose()?;
    let limit = query.limit.as_deref().map(|limit| page_limit(Some(limit)));
    let filter = EventFilter::new(client, query)?;
    if let Some(limit) = limit {
        let events = newest_events(&gateway.telemetry.events, &filter, limit?);
        return Ok(event_response(stream::iter(events)));
    }
    if gateway.closing.is_cancelled() {
        return Err(draining());
    }
    let (events, max_listeners) = (&gateway.telemetry.events, gateway.config.max_listeners);
    if events.subscribers() >= max_listeners {
        let detail = format!(
            "{max_listeners} clients already listen to events: try again later, or use another gateway"
        );
        return Err(ApiError::new(TOO_MANY_LISTENING, detail));
    }
    let now = events.last_id();
    let start = last_id.filter(|id| id.is_at_or_before(now)).unwrap_or(now);
    let listener = Listener {
        events: events.clone(),
        kinds: filter.kinds.clone(),
        subscription: events.subscribe(start, move |event| filter.matches(event)),
        start,
        missed: 0,
    };
    let greeting = sse::Event::default().retry(RECONNECT_DELAY).comment("listening");
    // Send an event id at once, so that a client can resume even if it never receives an event.
    let first_id = heartbeat(start);
    let missed = last_id
        .filter(|id| !id.is_at_or_before(now))
        .map(|_| missed_event());
    let draining = gateway.closing.clone().cancelled_owned();
    // Tells the client to use another gateway.
    let last = sse::Event::default().event("draining").data("{}");
    let events = stream::iter([Some(greeting), Some(first_id), missed].into_iter().flatten())
        .chain(stream::unfold(listener, Listener::next).take_until(draining))
        .chain(stream::iter([last]))
        .take_until(Box::pin(authenticated.expired()));
    Ok(event_response(events))
}

fn newest_events(events: &EventPublisher, filter: &EventFilter, limit: u32) -> Vec<sse::Event> {
    let mut id = events.last_id();
    let newest = events
        .history()
        .newest(limit as usize, |event| filter.matches(event));
    let with_id = |event: &Arc<Event>| {
        id.number = event.number;
        render(id, event)
    };
    newest.iter().map(with_id).collect()
}

fn render(id: EventId, event: &Event) -> sse::Event {
    let rendered = sse::Event::default().id(id.to_string());
    rendered.event(event.kind.as_str()).data(&*event.json)
}

fn event_response(events: impl Stream<Item = sse::Event> + Send + 'static) -> Response {
    let mut response = Sse::new(events.map(Ok::<_, Infallible>)).into_response();
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // Proxies such as nginx would buffer the stream.
    headers.insert(
        HeaderName::from_static("x-accel-buffering"),
        HeaderValue::from_static("no"),
    );
    response
}

impl EventFilter {
    fn new(client: Principal, query: EventQuery) -> Result<Self, ApiError> {
        let fence: Option<FenceName> = query.fence.map(|fence| fence.parse()).transpose()?;
        if let Some(fence) = &fence {
            client.require(&[Right::Read], fence)?;
        }
        let kinds = match query.kinds {
            None => EventKind::ALL.to_vec(),
            Some(kinds) => kinds.split(',').map(parse_kind).collect::<Result<_, _>>()?,
        };
        Ok(Self {
            client,
            fence,
            prefix: query.prefix,
            kinds,
        })
    }

    fn matches(&self, event: &Event) -> bool {
        self.fence.as_ref().is_none_or(|fence| *fence == event.fence)
            && event.fence.as_str().starts_with(&self.prefix)
            && self.kinds.contains(&event.kind)
            && self.client.has(Right::Read, &event.fence)
    }
}

fn parse_kind(text: &str) -> Result<EventKind, ApiError> {
    let kind = EventKind::ALL.into_iter().find(|kind| kind.as_str() == text);
    kind.ok_or_else(|| {
        let all = EventKind::ALL.map(EventKind::as_str).join(",");
        malformed_query(format!("kinds must be a list of {all}, separated by commas"))
    })
}

/// A client that listens.
struct Listener {
    events: Arc<EventPublisher>,
    subscription: Arc<Subscription>,
    kinds: Vec<EventKind>,
    start: EventId,
    /// The number of the last dropped event for which the client has been sent `missed`.
    missed: u64,
}

impl Listener {
    fn position(&self) -> EventId {
        let mut position = self.start;
        position.number = self.subscription.position();
        position
    }

    fn next_buffered(&mut self) -> Option<sse::Event> {
        let history = self.events.history();
        let removed = history.removed(&self.kinds);
        if removed > self.subscription.position().max(self.missed) {
            self.missed = removed;
            return Some(missed_event());
        }
        let event = history.next(&self.subscription)?;
        Some(render(self.position(), &event))
    }

    /// Waits for the next event that the client wants, or for the next heartbeat.
    async fn next(mut self) -> Option<(sse::Event, Self)> {
        let next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
        loop {
            if let Some(event) = self.next_buffered() {
                return Some((event, self));
            }
            let published = timeout_at(next_heartbeat, self.subscription.published.notified()).await;
            if published.is_err() {
                return Some((heartbeat(self.position()), self));
            }
        }
    }
}

fn heartbeat(position: EventId) -> sse::Event {
    sse::Event::default()
        .id(position.to_string())
        .comment("heartbeat")
}

/// Tells a client that it missed events. Their number is not known.
fn missed_event() -> sse::Event {
    sse::Event::default().event("missed").data(r#"{"events":null}"#)
}
