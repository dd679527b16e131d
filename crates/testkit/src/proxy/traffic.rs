//! What clients have sent through a proxy, and a limit on its rate.

use std::{sync::Mutex, time::Duration};

use tokio::time::{Instant, sleep_until};

/// All connections of a proxy share it.
#[derive(Default)]
pub struct Traffic(Mutex<State>);

#[derive(Default)]
struct State {
    pieces: usize,
    bytes: usize,
    bytes_per_second: Option<usize>,
    max_piece: Option<usize>,
    free_at: Option<Instant>,
}

impl Traffic {
    /// The pieces of data that have passed. A request that is sent by itself is one piece.
    pub fn pieces(&self) -> usize {
        self.0.lock().unwrap().pieces
    }

    pub fn bytes(&self) -> usize {
        self.0.lock().unwrap().bytes
    }

    /// Makes all requests wait in one queue, as in a server of limited capacity.
    pub fn limit(&self, bytes_per_second: usize) {
        self.0.lock().unwrap().bytes_per_second = Some(bytes_per_second);
    }

    /// New connections pass requests on in pieces of at most this size, so that a limit causes no long gaps.
    pub fn split(&self, bytes: usize) {
        self.0.lock().unwrap().max_piece = Some(bytes);
    }

    pub(super) fn max_piece(&self) -> Option<usize> {
        self.0.lock().unwrap().max_piece
    }

    /// Waits until a piece of data may pass, and counts it.
    pub(super) async fn pass(&self, length: usize) {
        if let Some(passed) = self.reserve(length) {
            sleep_until(passed).await;
        }
        let mut state = self.0.lock().unwrap();
        state.pieces += 1;
        state.bytes += length;
    }

    fn reserve(&self, length: usize) -> Option<Instant> {
        let mut state = self.0.lock().unwrap();
        let duration = Duration::from_secs_f64(length as f64 / state.bytes_per_second? as f64);
        let begin = state.free_at.unwrap_or_else(Instant::now).max(Instant::now());
        state.free_at = Some(begin + duration);
        state.free_at
    }
}
