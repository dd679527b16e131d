package fencegate;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/** Renews all leases of a client in batches, with one thread and a connection of its own. */
final class Renewer {
  static final String RENEW = "select fencegate.renew(?, ?)";

  private static final int MAX_BATCH = 1000;
  private static final Duration RETRY_PAUSE = Duration.ofMillis(200);
  private static final Duration MIN_TIMEOUT = Duration.ofSeconds(1);
  private static final Duration IDLE_TIMEOUT = Duration.ofSeconds(10);

  private final Pool pool;

  /** When each lease has to be renewed next. */
  private final Map<Grant, Deadline> due = new HashMap<>();

  /** When the thread looks at the leases next. Null while there is no thread. */
  private Deadline wakeUp;

  Renewer(Pool pool) {
    this.pool = pool;
  }

  synchronized void add(Grant grant) {
    Deadline next = grant.nextRenewal();
    due.putIfAbsent(grant, next);
    if (wakeUp == null) {
      wakeUp = next;
      Threads.start("renewer", this::run);
    } else if (next.isBefore(wakeUp)) {
      notifyAll();
    }
  }

  synchronized void remove(Grant grant) {
    due.remove(grant);
  }

  synchronized void close() {
    due.clear();
    pool.close();
  }

  private boolean isNearlyDue(Grant grant) {
    return due.get(grant).remaining().toNanos() < Grant.renewalInterval(grant.ttl()).toNanos() / 2;
  }

  private void run() {
    boolean isFailing = false;
    for (List<Grant> grants; (grants = awaitDue()) != null; ) {
      try {
        renew(grants);
        isFailing = false;
      } catch (RuntimeException e) {
        if (!isFailing) {
          Errors.LOG.log(
              System.Logger.Level.WARNING, "renewal failed, retrying: " + e.getMessage());
        }
        isFailing = true;
        retryOverdue(grants);
      }
    }
  }

  private void renew(List<Grant> grants) {
    Duration timeout = timeout();
    var missed = new ArrayList<Grant>();
    for (int start = 0; start < grants.size(); start += MAX_BATCH) {
      int end = Math.min(start + MAX_BATCH, grants.size());
      missed.addAll(renewBatch(grants.subList(start, end), timeout));
    }
    Deadline nextBatch = Deadline.after(RETRY_PAUSE);
    // A batch skips rows that are locked, so only this tells whether a lease is lost.
    for (Grant grant : missed) {
      Deadline sent = Deadline.after(Duration.ZERO);
      if ((Boolean) pool.queryOnce(timeout, RENEW, grant.token.fence(), grant.token.text())[0]) {
        extend(grant, sent);
      } else {
        grant.markLost();
      }
      // Locked rows must not hold up the renewals of other leases.
      if (nextBatch.hasPassed()) {
        return;
      }
    }
  }

  /** Returns the grants that it has not renewed. */
  private List<Grant> renewBatch(List<Grant> batch, Duration timeout) {
    Deadline sent = Deadline.after(Duration.ZERO);
    Object[] row =
        pool.query(
            timeout,
            "select fencegate.renew_many(?::text[], ?::text[])",
            batch.stream().map(grant -> grant.token.fence()).toArray(String[]::new),
            batch.stream().map(grant -> grant.token.text()).toArray(String[]::new));
    Set<Integer> renewed = Set.of((Integer[]) row[0]);
    var missed = new ArrayList<Grant>();
    for (int i = 0; i < batch.size(); i++) {
      if (renewed.contains(i + 1)) {
        extend(batch.get(i), sent);
      } else {
        missed.add(batch.get(i));
      }
    }
    return missed;
  }

  /** A request that hangs has to leave time for another one, for the shortest lease, too. */
  private synchronized Duration timeout() {
    Duration timeout =
        due.keySet().stream()
            .map(grant -> grant.ttl().dividedBy(4))
            .reduce(Pool.REQUEST_TIMEOUT, Deadline::min);
    return timeout.compareTo(MIN_TIMEOUT) > 0 ? timeout : MIN_TIMEOUT;
  }

  private synchronized void extend(Grant grant, Deadline sent) {
    grant.extendFrom(sent);
    due.replace(grant, grant.nextRenewal());
  }

  private synchronized void retryOverdue(List<Grant> grants) {
    for (Grant grant : grants) {
      due.computeIfPresent(grant, (same, at) -> at.hasPassed() ? Deadline.after(RETRY_PAUSE) : at);
    }
  }

  /** Waits until a lease is due, and returns it with those that are nearly due. Null when idle. */
  private synchronized List<Grant> awaitDue() {
    for (boolean wasIdle = false; ; ) {
      due.keySet().removeIf(grant -> !grant.isRenewable());
      if (wasIdle && due.isEmpty()) {
        wakeUp = null;
        return null;
      }
      wasIdle = due.isEmpty();
      wakeUp =
          due.values().stream()
              .reduce((one, other) -> one.isBefore(other) ? one : other)
              .orElse(Deadline.after(IDLE_TIMEOUT));
      if (wakeUp.hasPassed()) {
        return due.keySet().stream().filter(this::isNearlyDue).toList();
      }
      try {
        TimeUnit.NANOSECONDS.timedWait(this, wakeUp.remaining().toNanos());
      } catch (InterruptedException e) {
        Errors.LOG.log(System.Logger.Level.DEBUG, "the renewer goes on: leases are still held");
      }
    }
  }
}
