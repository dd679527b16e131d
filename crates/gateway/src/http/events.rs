//! Events: publish/subscribe inside one gateway, for the clients of `/v1/events`.
//!
//! A gateway publishes only what passes through it. It does not know of other gateways' leases and writes,
//! nor of leases that expire: `lost` means that a renewal found its lease over.
//!
//! The latest events are buffered. Each subscriber reads them at its own pace, and can resume after a lost
//! connection. Writes and refusals have a buffer of their own, because they are so frequent that they would
//! displace the events of leases. Publishing never waits for subscribers: a slow subscriber learns that it
//! has missed events. An event wakes only the subscribers that want it.

use std::{
    collections::VecDeque,
    fmt,
    str::FromStr,
    sync::{
        Arc, LazyLock, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use fencegate::FenceName;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::sync::Notify;
use uuid::Uuid;

/// How many events of each buffer a subscriber may lag behind.
const BUFFER_LENGTH: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventKind {
    /// A client acquired a lease.
    Acquired,
    /// Its holder released it.
    Released,
    /// An operator released it.
    ForceReleased,
    /// Its holder tried to renew it after it had ended, unless an operator had released it.
    Lost,
    /// A record or rows were written or deleted, or a function was called.
    Written,
    /// A token was refused.
    Refused,
}

impl EventKind {
    pub(super) const ALL: [Self; 6] = [
        Self::Acquired,
        Self::Released,
        Self::ForceReleased,
        Self::Lost,
        Self::Written,
        Self::Refused,
    ];

    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Acquired => "acquired",
            Self::Released => "released",
            Self::ForceReleased => "force-released",
            Self::Lost => "lost",
            Self::Written => "written",
            Self::Refused => "refused",
        }
    }
}

pub(super) struct Event {
    pub(super) number: u64,
    pub(super) kind: EventKind,
    pub(super) fence: FenceName,
    /// Rendered when the first subscriber reads it, because most events have no subscriber.
    pub(super) json: LazyLock<String, Box<dyn FnOnce() -> String + Send>>,
}

/// The position of a subscriber: its last event, in one run of the gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EventId {
    run: u32,
    pub(super) number: u64,
}

impl EventId {
    /// Returns whether this event is from the same run of the gateway as `last`, and is not later than
    /// `last`.
    pub(super) fn is_at_or_before(self, last: Self) -> bool {
        self.run == last.run && self.number <= last.number
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{}", self.run, self.number)
    }
}

impl FromStr for EventId {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (run, number) = text.split_once('-').ok_or(())?;
        let run = u32::from_str_radix(run, 16).map_err(drop)?;
        let id = Self {
            run,
            number: number.parse().map_err(drop)?,
        };
        // Other spellings, for example with a plus sign, are refused.
        if id.to_string() == text { Ok(id) } else { Err(()) }
    }
}

/// Publishes the events of one gateway.
pub(super) struct EventPublisher {
    /// Random, so that the ids of different runs differ.
    run: u32,
    history: Mutex<EventHistory>,
}

/// A subscriber, until it is dropped.
pub(super) struct Subscription {
    is_wanted: Box<dyn Fn(&Event) -> bool + Send + Sync>,
    /// The number of the last event that it has read, or does not want. It changes only under the lock of the
    /// history.
    position: AtomicU64,
    /// Notified of each event that it wants.
    pub(super) published: Notify,
}

impl Subscription {
    pub(super) fn position(&self) -> u64 {
        self.position.load(Ordering::Relaxed)
    }

    /// Wakes the subscriber if it wants the new event. Otherwise its position skips the event, or it would
    /// seem to lag behind while it sleeps.
    fn offer(&self, event: &Event) {
        if (self.is_wanted)(event) {
            self.published.notify_one();
        } else if self.position() + 1 == event.number {
            self.position.store(event.number, Ordering::Relaxed);
        }
    }
}

#[derive(Default)]
pub(super) struct EventHistory {
    last_number: u64,
    /// One buffer for the events of leases, and one for writes and refusals.
    buffers: [EventBuffer; 2],
    subscriptions: Vec<Weak<Subscription>>,
}

/// The last events, in the order of their numbers.
#[derive(Default)]
struct EventBuffer {
    events: VecDeque<Arc<Event>>,
    /// Number of the last event that was removed.
    removed: u64,
}

impl Default for EventPublisher {
    fn default() -> Self {
        Self {
            run: Uuid::new_v4().as_fields().0,
            history: Mutex::default(),
        }
    }
}

impl EventPublisher {
    /// Publishes an event. `data` returns a JSON object, to which time and fence are added.
    pub(super) fn publish(
        &self,
        kind: EventKind,
        fence: &FenceName,
        data: impl FnOnce() -> Value + Send + 'static,
    ) {
        let (time, name) = (OffsetDateTime::now_utc(), fence.clone());
        let render = move || {
            let mut data = data();
            data["at"] = json!(time.format(&Rfc3339).ok());
            data["fence"] = json!(name.as_str());
            data.to_string()
        };
        let mut history = self.history();
        history.last_number += 1;
        let event = Event {
            number: history.last_number,
            kind,
            fence: fence.clone(),
            json: LazyLock::new(Box::new(render)),
        };
        for subscription in history.subscriptions.iter().filter_map(Weak::upgrade) {
            subscription.offer(&event);
        }
        let buffer = &mut history.buffers[buffer_of(kind)];
        if buffer.events.len() == BUFFER_LENGTH {
            buffer.removed = buffer.events.pop_front().map_or(0, |event| event.number);
        }
        buffer.events.push_back(Arc::new(event));
    }

    /// Subscribes to the wanted events that follow `position`.
    pub(super) fn subscribe(
        &self,
        position: EventId,
        is_wanted: impl Fn(&Event) -> bool + Send + Sync + 'static,
    ) -> Arc<Subscription> {
        let subscription = Arc::new(Subscription {
            is_wanted: Box::new(is_wanted),
            position: AtomicU64::new(position.number),
            published: Notify::new(),
        });
        self.history().subscriptions.push(Arc::downgrade(&subscription));
        subscription
    }

    /// Returns the number of subscribers, and forgets those that are gone.
    pub(super) fn subscribers(&self) -> usize {
        let subscriptions = &mut self.history().subscriptions;
        subscriptions.retain(|subscription| subscription.strong_count() > 0);
        subscriptions.len()
    }

    /// Returns the id of the last event.
    pub(super) fn last_id(&self) -> EventId {
        EventId {
            run: self.run,
            number: self.history().last_number,
        }
    }

    pub(super) fn history(&self) -> MutexGuard<'_, EventHistory> {
        self.history.lock()
    }
}

impl EventHistory {
    /// Returns the number of the last event that has left the buffers of these kinds, or zero. That event may
    /// be of another kind that shares a buffer.
    pub(super) fn removed(&self, kinds: &[EventKind]) -> u64 {
        let removed = kinds.iter().map(|kind| self.buffers[buffer_of(*kind)].removed);
        removed.max().unwrap_or_default()
    }

    /// Returns the newest `limit` events that a subscriber wants, oldest first.
    pub(super) fn newest(&self, limit: usize, is_wanted: impl Fn(&Event) -> bool) -> Vec<Arc<Event>> {
        let mut events = Vec::new();
        for buffer in &self.buffers {
            let wanted = buffer.events.iter().rev().filter(|event| is_wanted(event));
            events.extend(wanted.take(limit).cloned());
        }
        events.sort_by_key(|event| event.number);
        events.split_off(events.len().saturating_sub(limit))
    }

    /// Returns the next event that a subscriber wants, and advances its position to that event. If there is
    /// none, the position advances to the last event.
    pub(super) fn next(&self, subscription: &Subscription) -> Option<Arc<Event>> {
        let position = subscription.position();
        let next = self.buffers.iter().filter_map(|buffer| {
            let seen = buffer.events.partition_point(|event| event.number <= position);
            buffer
                .events
                .range(seen..)
                .find(|event| (subscription.is_wanted)(event))
        });
        let next = next.min_by_key(|event| event.number).cloned();
        let position = next.as_ref().map_or(self.last_number, |event| event.number);
        subscription.position.store(position, Ordering::Relaxed);
        next
    }
}

fn buffer_of(kind: EventKind) -> usize {
    usize::from(matches!(kind, EventKind::Written | EventKind::Refused))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn events_are_read_in_order_and_those_of_leases_are_kept_longer() {
        let events = EventPublisher::default();
        let publish = |kind| events.publish(kind, &"f".parse().unwrap(), || json!({}));
        let next = |subscription: &Subscription| Some(events.history().next(subscription)?.kind);
        let [prompt, late] = [(); 2].map(|()| events.subscribe(events.last_id(), |_| true));
        assert_eq!(next(&prompt), None);
        for kind in [EventKind::Written, EventKind::Acquired, EventKind::Refused] {
            publish(kind);
        }
        let read = [(); 4].map(|()| next(&prompt));
        let kinds = [EventKind::Written, EventKind::Acquired, EventKind::Refused].map(Some);
        assert_eq!(read[..3], kinds);
        assert_eq!((read[3], prompt.position()), (None, 3));
        for _ in 1..BUFFER_LENGTH {
            publish(EventKind::Written);
        }
        let removed = |kind| events.history().removed(&[kind]);
        assert_eq!((removed(EventKind::Written), removed(EventKind::Lost)), (1, 0));
        assert_eq!(next(&late), Some(EventKind::Acquired));
    }

    #[test]
    fn unwanted_events_neither_wake_a_subscriber_nor_leave_it_behind() {
        let events = EventPublisher::default();
        let publish = |fence: &str| events.publish(EventKind::Written, &fence.parse().unwrap(), || json!({}));
        let subscription = events.subscribe(events.last_id(), |event| event.fence.as_str() == "wanted");
        let is_woken = || subscription.published.notified().now_or_never().is_some();
        for _ in 0..=BUFFER_LENGTH {
            publish("other");
        }
        assert!(!is_woken());
        assert_eq!(subscription.position(), events.last_id().number);
        publish("wanted");
        publish("other");
        assert!(is_woken());
        assert_eq!(
            events.history().next(&subscription).unwrap().fence.as_str(),
            "wanted"
        );
    }

    #[test]
    fn event_ids_have_one_spelling() {
        for (run, number) in [(0, 0), (7, 1), (u32::MAX, u64::MAX)] {
            let id = EventId { run, number };
            assert_eq!(id.to_string().parse(), Ok(id));
        }
        for text in [
            "",
            "-",
            "7-1",
            "00000007-",
            "00000007-+1",
            "0000000g-1",
            "+0000007-1",
            "0000000A-1",
        ] {
            assert_eq!(text.parse::<EventId>(), Err(()), "{text}");
        }
    }
}
