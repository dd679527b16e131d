//! The queue and its limit, against a model of a server, on Tokio's paused clock.

use std::time::Duration;

use futures::{
    FutureExt,
    future::{join, join_all},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};

use super::*;
use crate::lock::RequestTimeout;

const HOUR: Duration = Duration::from_secs(3600);
const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

fn begin(admission: &Arc<Admission>, wait: Duration) -> Attempt {
    Attempt::new(admission, wait, RequestTimeout::DEFAULT)
}

/// Handles one request after the other, and is a round trip away.
struct Server {
    service_time: Duration,
    round_trip: Mutex<Duration>,
    free_at: Mutex<Instant>,
    longest_queue: Mutex<Duration>,
}

impl Server {
    fn new(requests_per_second: u32, round_trip: Duration) -> Arc<Self> {
        Arc::new(Self {
            service_time: SECOND / requests_per_second,
            round_trip: Mutex::new(round_trip),
            free_at: Mutex::new(Instant::now()),
            longest_queue: Mutex::default(),
        })
    }

    async fn request(self: Arc<Self>) {
        let done = {
            let mut free_at = self.free_at.lock();
            *free_at = Instant::now().max(*free_at) + self.service_time;
            let mut longest = self.longest_queue.lock();
            *longest = free_at.duration_since(Instant::now()).max(*longest);
            *free_at + *self.round_trip.lock()
        };
        sleep_until(done).await;
    }

    /// Returns the queue of a new process.
    fn admission(self: &Arc<Self>) -> Arc<Admission> {
        let server = self.clone();
        let probe = move || server.clone().request().map(|()| true).boxed();
        Admission::new(None, MIN_LIMIT, Box::new(probe))
    }

    /// Sends acquisitions of two requests each from a new process. Returns how long they took.
    async fn crowd(self: &Arc<Self>, size: usize) -> Duration {
        self.crowd_through(&self.admission(), size).await
    }

    async fn crowd_through(self: &Arc<Self>, admission: &Arc<Admission>, size: usize) -> Duration {
        let started = Instant::now();
        let acquire = |server: Arc<Self>, attempt: Attempt| async move {
            attempt.acquire_permit().await.unwrap();
            server.clone().request().await;
            server.request().await;
        };
        let crowd = (0..size).map(|_| acquire(self.clone(), begin(admission, HOUR)));
        JoinSet::from_iter(crowd).join_all().await;
        started.elapsed()
    }
}

#[tokio::test(start_paused = true)]
async fn small_server_is_kept_busy_with_a_short_queue() {
    let server = Server::new(100, MILLISECOND);
    let elapsed = server.crowd(2000).await;
    assert!(elapsed < 46 * SECOND, "{elapsed:?}");
    assert!(*server.longest_queue.lock() < SECOND / 2);
}

#[tokio::test(start_paused = true)]
async fn processes_do_not_take_each_others_load_for_distance() {
    let server = Server::new(200, MILLISECOND);
    let process = async |delay| {
        sleep(SECOND * delay).await;
        server.crowd(5000).await
    };
    join_all((0..4).map(process)).await;
    let longest = *server.longest_queue.lock();
    assert!(longest < 2 * SECOND, "{longest:?}");
}

/// The first probes take as long as those of a distant server would.
#[tokio::test(start_paused = true)]
async fn stall_is_not_taken_for_distance() {
    let server = Server::new(100, MILLISECOND);
    let probed = server.clone();
    let stalls = Mutex::new(vec![SECOND * 3 / 2; 2]);
    let probe = move || {
        let stall = sleep(stalls.lock().pop().unwrap_or_default());
        join(stall, probed.clone().request()).map(|_| true).boxed()
    };
    server
        .crowd_through(&Admission::new(None, MIN_LIMIT, Box::new(probe)), 2000)
        .await;
    let longest = *server.longest_queue.lock();
    assert!(longest < SECOND, "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn distant_server_gets_a_whole_crowd_at_a_time() {
    let server = Server::new(100_000, SECOND);
    let admission = server.admission();
    let first = server.crowd_through(&admission, 2000).await;
    assert!(first < 8 * SECOND, "{first:?}");
    sleep(HOUR).await;
    let second = server.crowd_through(&admission, 2000).await;
    assert!(second < 3 * SECOND, "{second:?}");
}

#[tokio::test(start_paused = true)]
async fn server_that_becomes_slow_during_a_crowd_is_not_left_at_the_lowest_limit() {
    let server = Server::new(1000, MILLISECOND);
    let slow_down = async {
        sleep(SECOND).await;
        *server.round_trip.lock() = SECOND;
    };
    let (elapsed, ()) = tokio::join!(server.crowd(3000), slow_down);
    // Eight at a time would take ten minutes.
    assert!(elapsed < 40 * SECOND, "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn fast_server_gets_a_crowd_within_a_moment() {
    let elapsed = Server::new(100_000, 5 * MILLISECOND).crowd(2000).await;
    assert!(elapsed < SECOND / 2, "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn very_slow_server_that_is_idle_gets_a_whole_crowd_at_a_time() {
    let server = Server::new(100_000, 2 * SECOND);
    let admission = server.admission();
    let first = server.crowd_through(&admission, 30).await;
    assert!(first < 9 * SECOND, "{first:?}");
    sleep(HOUR).await;
    let second = server.crowd_through(&admission, 30).await;
    assert!(second < 5 * SECOND, "{second:?}");
}

#[tokio::test(start_paused = true)]
async fn long_delay_that_remains_at_the_lowest_limit_is_accepted() {
    let server = Server::new(1000, MILLISECOND);
    let slow_down = async {
        sleep(SECOND).await;
        *server.round_trip.lock() = 2 * SECOND;
    };
    let (elapsed, ()) = tokio::join!(server.crowd(3000), slow_down);
    // Eight at a time would take twenty minutes.
    assert!(elapsed < 90 * SECOND, "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn delay_that_varies_is_not_taken_for_a_queue() {
    for seed in 1..=10_u32 {
        let server = Server::new(100_000, MILLISECOND);
        let vary = async {
            let mut random = seed;
            loop {
                random = random.wrapping_mul(747_796_405).wrapping_add(2_891_336_453);
                *server.round_trip.lock() = MILLISECOND * (50 + (random >> 16) % 650);
                sleep(SECOND / 4).await;
            }
        };
        let elapsed = tokio::select! {
            biased;
            never = vary => never,
            elapsed = server.crowd(2000) => elapsed,
        };
        // Eight at a time would take two and a half minutes.
        assert!(elapsed < 25 * SECOND, "seed {seed}: {elapsed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn two_processes_keep_the_queue_short_for_a_long_time() {
    let server = Server::new(50, MILLISECOND);
    let later = async {
        sleep(10 * SECOND).await;
        server.crowd(10_000).await
    };
    join(server.crowd(10_000), later).await;
    let longest = *server.longest_queue.lock();
    assert!(longest < 2 * SECOND, "{longest:?}");
}

/// Each new process mistakes the queueing delay that it finds for network latency.
#[tokio::test(start_paused = true)]
async fn queue_of_many_processes_that_come_one_by_one_is_bounded() {
    let server = Server::new(100, MILLISECOND);
    let process = async |number| {
        sleep(7 * SECOND * number).await;
        server.crowd(3000).await
    };
    join_all((0..8).map(process)).await;
    let longest = *server.longest_queue.lock();
    assert!(longest < 5 * SECOND, "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn stalls_of_this_process_do_not_raise_the_limit() {
    let server = Server::new(100, MILLISECOND);
    let stalls = async {
        for _ in 0..30 {
            sleep(MILLISECOND).await;
            tokio::time::advance(SECOND).await;
        }
    };
    join(server.crowd(2000), stalls).await;
    let longest = *server.longest_queue.lock();
    assert!(longest < SECOND / 2, "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn probes_that_time_out_do_not_raise_the_limit() {
    // A successful probe of this duration would count as network latency.
    let probe = || sleep(2 * SECOND).map(|()| false).boxed();
    let admission = Admission::new(None, MIN_LIMIT, Box::new(probe));
    let crowd = join_all((0..=MIN_LIMIT).map(|_| Turn::wait(&admission)));
    assert!(timeout(100 * SECOND, crowd).await.is_err());
}

/// Returns a queue whose limit stays the lowest, and acquisitions that occupy all its turns.
async fn full_queue() -> (Arc<Admission>, Vec<Turn>) {
    let admission = Admission::new(
        Some("etcd"),
        MIN_LIMIT,
        Box::new(|| std::future::pending().boxed()),
    );
    let turns = join_all((0..MIN_LIMIT).map(|_| Turn::wait(&admission))).await;
    (admission, turns)
}

#[tokio::test(start_paused = true)]
async fn waiter_passes_its_turn_on_and_queues_up_again() {
    let (admission, mut turns) = full_queue().await;
    let order = Mutex::new(Vec::new());
    let poll_twice = async |name| {
        let attempt = begin(&admission, HOUR);
        for _ in 0..2 {
            attempt.acquire_permit().await.unwrap();
            order.lock().push(name);
            attempt.release_permit();
        }
    };
    let free_one_turn = async {
        sleep(SECOND).await;
        assert_eq!(admission.queue_length(), 3);
        turns.pop();
    };
    let waiters = ['a', 'b', 'c'].map(&poll_twice);
    tokio::join!(join_all(waiters), free_one_turn);
    assert_eq!(String::from_iter(order.into_inner()), "abcabc");
}

#[tokio::test(start_paused = true)]
async fn acquisition_without_a_turn_fails_after_its_wait_and_its_timeout() {
    let (admission, _turns) = full_queue().await;
    let started = Instant::now();
    let attempt = begin(&admission, 30 * SECOND);
    let error = attempt.acquire_permit().await.unwrap_err();
    // The wait of 30 s, and 4/3 of the default request timeout of 10 s.
    assert_eq!(started.elapsed().as_secs_f64().round(), 43.0);
    assert!(error.is_retryable() && error.to_string().contains("overloaded"));
    assert_eq!(admission.queue_length(), 0);
}

#[tokio::test(start_paused = true)]
async fn turn_that_comes_after_a_stall_begins_no_overdue_attempt() {
    let (admission, turns) = full_queue().await;
    let attempt = begin(&admission, SECOND);
    let mut acquisition = Box::pin(attempt.acquire_permit());
    assert!((&mut acquisition).now_or_never().is_none());
    tokio::time::advance(HOUR).await;
    drop(turns);
    let error = acquisition.await.unwrap_err();
    assert!(error.to_string().contains("overloaded"), "{error}");
    assert_eq!(admission.free.available_permits(), MIN_LIMIT);
}
