package fencegate;

import java.time.Duration;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;

/** Renews all leases of a client in batches, with one thread and a connection of its own. */
final class Renewer {
  private static final int MAX_BATCH = 1000;
  private static final Duration RETRY_PAUSE = Duration.ofMillis(200);
  private static final Duration MIN_TIMEOUT = Duration.ofMillis(500);
  private static final Duration IDLE_TIMEOUT = Duration.ofSeconds(10);

  private record Place(Lease lease, Fence fence) {}

  private final Database database;

  /** When each lease has to be renewed next. */
  private final Map<Lease, Deadline> due = new HashMap<>();

  /** When the thread looks at the leases next. Null while there is no thread. */
  private Deadline wakeUp;

  Renewer(Connector connector) {
    database = new Database(connector, 1);
  }

  synchronized void add(Lease lease) {
    Deadline next = Deadline.after(interval(lease));
    due.put(lease, next);
    if (wakeUp == null) {
      wakeUp = next;
      Threads.start("renewer", this::run);
    } else if (next.isBefore(wakeUp)) {
      notifyAll();
    }
  }

  synchronized void remove(Lease lease) {
    due.remove(lease);
  }

  void close() {
    database.close();
  }

  private static Duration interval(Lease lease) {
    return Duration.ofNanos(lease.ttl().toNanos() / 3);
  }

  private void run() {
    boolean isFailing = false;
    for (List<Lease> leases; (leases = awaitDue()) != null; ) {
      try {
        renew(leases);
        isFailing = false;
      } catch (RuntimeException e) {
        if (!isFailing) {
          Errors.LOG.log(
              System.Logger.Level.WARNING, "renewal failed, retrying: " + e.getMessage());
        }
        isFailing = true;
        retryOverdue(leases);
      }
    }
  }

  private void renew(List<Lease> leases) {
    List<Place> places =
        leases.stream()
            .flatMap(lease -> lease.fences().stream().map(fence -> new Place(lease, fence)))
            .toList();
    Deadline asked = Deadline.after(Duration.ZERO);
    var missed = new HashSet<Lease>();
    for (int start = 0; start < places.size(); start += MAX_BATCH) {
      missed.addAll(renewBatch(places.subList(start, Math.min(start + MAX_BATCH, places.size()))));
    }
    for (Lease lease : leases) {
      if (!missed.contains(lease)) {
        lease.extendFrom(asked);
        schedule(lease);
      }
    }
    // A batch skips rows that are locked, so only this tells whether a lease is lost.
    for (Lease lease : missed) {
      lease.renew(database, timeout(lease));
      schedule(lease);
    }
  }

  /** Returns the leases that it has not renewed. */
  private List<Lease> renewBatch(List<Place> batch) {
    Object[] answer =
        database.ask(
            batch.stream().map(place -> timeout(place.lease)).reduce(Deadline::min).orElseThrow(),
            "select fencegate.renew_many(?::text[], ?::text[])",
            batch.stream().map(place -> place.fence.name()).toArray(String[]::new),
            batch.stream().map(place -> place.fence.token()).toArray(String[]::new));
    Set<Integer> renewed = Set.of((Integer[]) answer[0]);
    return IntStream.range(0, batch.size())
        .filter(i -> !renewed.contains(i + 1))
        .mapToObj(i -> batch.get(i).lease)
        .toList();
  }

  /** Leaves time for a second attempt before the lease expires. */
  private static Duration timeout(Lease lease) {
    Duration timeout = Deadline.min(interval(lease), Database.REQUEST_TIMEOUT);
    return timeout.compareTo(MIN_TIMEOUT) > 0 ? timeout : MIN_TIMEOUT;
  }

  private synchronized void schedule(Lease lease) {
    due.replace(lease, Deadline.after(interval(lease)));
  }

  private synchronized void retryOverdue(List<Lease> leases) {
    for (Lease lease : leases) {
      due.computeIfPresent(lease, (same, at) -> at.hasPassed() ? Deadline.after(RETRY_PAUSE) : at);
    }
  }

  /** Waits until a lease is due, and returns it with those that are nearly due. Null when idle. */
  private synchronized List<Lease> awaitDue() {
    for (boolean wasIdle = false; ; ) {
      due.keySet().removeIf(lease -> !lease.isRenewable());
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
        return due.keySet().stream()
            .filter(lease -> due.get(lease).remaining().toNanos() < interval(lease).toNanos() / 2)
            .toList();
      }
      try {
        TimeUnit.NANOSECONDS.timedWait(this, wakeUp.remaining().toNanos());
      } catch (InterruptedException e) {
        Errors.LOG.log(System.Logger.Level.DEBUG, "the renewer goes on: leases are still held");
      }
    }
  }
}
