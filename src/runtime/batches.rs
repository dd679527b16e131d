//! Request batching: items that arrive while earlier requests are in flight share the next request.

use std::{collections::HashSet, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The maximum number of items in a batch. It keeps a batch below etcd's limit of 128 operations in a
/// transaction, even if the operations inside the items are counted.
const MAX_BATCH_SIZE: usize = 64;

/// A queue that sends items of type `T` in batches. Each item gets a response of type `A`. Clones share the
/// queue.
pub(crate) struct Batches<T, A>(Arc<Mutex<Queue<T, A>>>);

struct Queue<T, A> {
    waiting: Vec<Waiting<T, A>>,
    /// How many more tasks may send batches.
    free_senders: usize,
}

/// The order in which waiting items get into a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Priority {
    /// A renewal, a release, or another request such as a read of a lock's status. It goes first, so that it
    /// never waits behind a burst of acquisitions.
    Holder,
    Acquisition,
}

struct Waiting<T, A> {
    key: Option<String>,
    priority: Priority,
    item: T,
    answer: oneshot::Sender<A>,
}

impl<T, A> Clone for Batches<T, A> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Send + 'static, A: Send + 'static> Batches<T, A> {
    /// Creates a queue that has at most `senders` batches in flight.
    pub(crate) fn new(senders: usize) -> Self {
        Self(Arc::new(Mutex::new(Queue {
            waiting: Vec::new(),
            free_senders: senders,
        })))
    }

    /// Queues an item for the next batch, and waits for its response. The function `send` sends one batch,
    /// and must return the responses in the order of the items. It also sends the items of other callers, so
    /// all callers must pass an equivalent function.
    ///
    /// A batch never contains two items with the same key. Two concurrent batches can.
    ///
    /// Returns `None` if the task that sends batches has stopped without a response. The item may have been
    /// sent.
    pub(crate) async fn send<F>(
        &self,
        key: Option<&str>,
        priority: Priority,
        item: T,
        send: impl Fn(Vec<T>) -> F + Send + 'static,
    ) -> Option<A>
    where
        F: Future<Output = Vec<A>> + Send,
    {
        let (answer, answered) = oneshot::channel();
        let is_sender_free = {
            let mut queue = self.0.lock();
            let position = queue.waiting.partition_point(|other| other.priority <= priority);
            let key = key.map(str::to_owned);
            queue.waiting.insert(
                position,
                Waiting {
                    key,
                    priority,
                    item,
                    answer,
                },
            );
            let is_sender_free = queue.free_senders > 0;
            queue.free_senders -= usize::from(is_sender_free);
            is_sender_free
        };
        if is_sender_free {
            let mut sender = Sender {
                batches: self.clone(),
                has_ended: false,
            };
            // Send from a task, because this caller may drop its future, or stop polling it, while other
            // callers wait for the same batch.
            tokio::spawn(async move {
                while let Some((items, answers)) = sender.next_batch() {
                    for (sender, answer) in answers.into_iter().zip(send(items).await) {
                        let _ = sender.send(answer);
                    }
                }
            });
        }
        answered.await.ok()
    }
}

/// The state of a task that sends batches until the queue is empty.
struct Sender<T: Send + 'static, A: Send + 'static> {
    batches: Batches<T, A>,
    has_ended: bool,
}

impl<T: Send + 'static, A: Send + 'static> Sender<T, A> {
    fn next_batch(&mut self) -> Option<(Vec<T>, Vec<oneshot::Sender<A>>)> {
        let mut queue = self.batches.0.lock();
        // Skip the items whose callers have dropped their futures.
        queue.waiting.retain(|waiting| !waiting.answer.is_closed());
        if queue.waiting.is_empty() {
            queue.free_senders += 1;
            self.has_ended = true;
            return None;
        }
        let mut keys = HashSet::new();
        let is_next = |waiting: &mut Waiting<T, A>| waiting.key.clone().is_none_or(|key| keys.insert(key));
        let batch = queue.waiting.extract_if(.., is_next).take(MAX_BATCH_SIZE);
        Some(batch.map(|waiting| (waiting.item, waiting.answer)).unzip())
    }
}

/// If the task panics, or its runtime shuts down, the waiting callers get `None`.
impl<T: Send + 'static, A: Send + 'static> Drop for Sender<T, A> {
    fn drop(&mut self) {
        if !self.has_ended {
            let mut queue = self.batches.0.lock();
            queue.waiting.clear();
            queue.free_senders += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn holder_overtakes_a_crowd_of_acquisitions() {
        let batches = Batches::<usize, usize>::new(1);
        let sent = Arc::new(Mutex::new(Vec::new()));
        let send = |item, priority| {
            let sent = sent.clone();
            batches.send(None, priority, item, move |batch: Vec<usize>| {
                sent.lock().push(batch.clone());
                async { batch }
            })
        };
        let mut items: Vec<_> = (1..=MAX_BATCH_SIZE)
            .map(|item| send(item, Priority::Acquisition))
            .collect();
        items.push(send(0, Priority::Holder));
        join_all(items).await;
        assert_eq!(
            *sent.lock(),
            [Vec::from_iter(0..MAX_BATCH_SIZE), vec![MAX_BATCH_SIZE]]
        );
    }
}
