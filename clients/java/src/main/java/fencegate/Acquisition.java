package fencegate;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.UUID;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;

/**
 * One wait for a lock. All its requests have the same nonce: by that, Postgres keeps its place in
 * the queue, and repeats an answer that was lost.
 */
final class Acquisition {
  private static final String ACQUIRE =
      """
      select null, tokens, date_part('epoch', pause)
        from fencegate.acquire_many(?::text[], ?::interval, ?, ?, ?, once => ?::interval)""";
  private static final String ACQUIRE_SLOT =
      """
      select fence, string_to_array(token, ' '), date_part('epoch', pause)
        from fencegate.acquire_slot(?, ?, ?::interval, ?, ?, ?)""";
  private static final String HOLDER =
      """
      select format('another client holds the lock "%s"', name) || coalesce(': ' || to_json(label), '')
             || case when expires_at is not null then '' else format(
                    ', through %s and without an expiry. If it is gone, call fencegate.force_release',
                    coalesce(service, 'another lock service')) end
        from fencegate.fences where name = any (?::text[]) and held limit 1""";

  /** The pause after an error, which tells none. */
  private static final Duration RETRY_PAUSE = Duration.ofMillis(500);

  /** For how long a waiter outlasts a database that does not answer any more. */
  private static final Duration MAX_OUTAGE = Duration.ofMinutes(1);

  /** By how much a request may outlast the wait. */
  private static final Duration GRACE = Duration.ofSeconds(3);

  private final Fencegate client;
  private final List<String> names;
  private final LockOptions options;
  private final Duration once;
  private final UUID nonce = UUID.randomUUID();
  private final Deadline giveUp;
  private Duration pause;
  private Deadline lastAnswer;
  private boolean hasWarned;

  /** With {@code once}, the fence stays reserved for that time. It may be null. */
  Acquisition(Fencegate client, List<String> names, LockOptions options, Duration once) {
    this.client = client;
    this.names = names.stream().distinct().toList();
    this.options = options;
    this.once = once;
    this.giveUp = Deadline.after(options.wait);
    LockOptions.require(!names.isEmpty(), "a lock needs a name");
    LockOptions.require(
        options.limit == 0 || names.size() == 1 && once == null,
        "limit is for a single lock, and not for once");
  }

  /** Asks once, without a place in the queue. */
  Optional<Lease> attempt() {
    return ask(false);
  }

  Lease await() throws InterruptedException {
    var alarm = new Semaphore(0);
    boolean isSubscribed = false;
    try {
      while (true) {
        boolean isLast = giveUp.hasPassed();
        Optional<Lease> lease = ask(!isLast);
        if (Thread.interrupted()) {
          lease.ifPresent(Lease::giveBack);
          throw new InterruptedException();
        }
        if (lease.isPresent()) {
          return lease.get();
        }
        if (isLast) {
          throw new LockHeldException(describeHolder());
        }
        client.listener.subscribe(nonce, alarm);
        isSubscribed = true;
        alarm.tryAcquire(Deadline.min(pause, giveUp.remaining()).toNanos(), TimeUnit.NANOSECONDS);
      }
    } finally {
      if (isSubscribed) {
        client.listener.unsubscribe(nonce);
      }
    }
  }

  private Optional<Lease> ask(boolean waits) {
    client.requireOpen();
    Deadline sent = Deadline.after(Duration.ZERO);
    pause = RETRY_PAUSE;
    Object[] answer;
    try {
      answer = request(waits);
    } catch (NoAnswerException e) {
      if (!waits || lastAnswer == null || lastAnswer.plus(MAX_OUTAGE).hasPassed()) {
        throw e;
      }
      return Optional.empty();
    } catch (FencegateException e) {
      if (!Errors.hasState(e, Errors.HELD_ELSEWHERE)) {
        throw e;
      }
      lastAnswer = sent;
      if (waits && !hasWarned) {
        hasWarned = true;
        Errors.LOG.log(System.Logger.Level.WARNING, "waiting: " + describeHolder());
      }
      return Optional.empty();
    }
    lastAnswer = sent;
    if (answer[1] instanceof String[] tokens) {
      List<String> granted = answer[0] instanceof String slot ? List.of(slot) : names;
      List<Fence> fences =
          IntStream.range(0, tokens.length)
              .mapToObj(i -> new Fence(granted.get(i), tokens[i]))
              .toList();
      return Optional.of(Lease.granted(client, fences, options, sent));
    }
    if (answer[2] instanceof Double seconds) {
      pause = Duration.ofNanos((long) (seconds * 1e9));
    }
    return Optional.empty();
  }

  private Object[] request(boolean waits) {
    Duration timeout = Deadline.min(giveUp.remaining().plus(GRACE), Database.REQUEST_TIMEOUT);
    String ttl = interval(options.ttl);
    String label = options.label();
    return options.limit == 0
        ? client.database.ask(timeout, ACQUIRE, array(), ttl, label, nonce, waits, interval(once))
        : client.database.ask(
            timeout, ACQUIRE_SLOT, names.get(0), options.limit, ttl, label, nonce, waits);
  }

  private String describeHolder() {
    String name = String.join(", ", names);
    if (options.limit > 0) {
      return "other clients hold all " + options.limit + " slots of \"" + name + "\"";
    }
    Object[] holder = client.database.ask(GRACE, HOLDER, array());
    return holder != null
        ? (String) holder[0]
        : "another client holds, has reserved or waits for the lock \"" + name + "\"";
  }

  private Object array() {
    return names.toArray(String[]::new);
  }

  private static String interval(Duration time) {
    return time == null ? null : time.toMillis() + " ms";
  }
}
