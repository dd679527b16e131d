package fencegate;

import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;

/**
 * The leases of the {@code fencegate run} processes around this one. A job that locks one of their
 * fences shares that lease, because it would otherwise wait for it without end.
 */
final class Outer {
  /**
   * Has {@code fence/token/fence/token}, the innermost last. Neither contains a slash. The token of
   * a scheduled job is followed by {@code /once/MILLISECONDS}.
   */
  static final String VARIABLE = "FENCEGATE_LEASES";

  /** For how long a job waits until {@code run} has renewed after a restart of Postgres. */
  private static final Duration RENEWAL_TIMEOUT = Duration.ofSeconds(3);

  private static final Duration POLL_INTERVAL = Duration.ofMillis(100);

  private final LeaseService service;
  private final Map<String, Shared> leases = new HashMap<>();

  /** The variable's text may be null. Malformed parts are left out. */
  Outer(LeaseService service, String variable) {
    this.service = service;
    String[] parts = variable == null ? new String[0] : variable.split("/");
    for (int i = 0; i + 1 < parts.length; i += 2) {
      if (Token.isWellFormed(parts[i + 1])) {
        boolean isJob =
            i + 3 < parts.length
                && parts[i + 2].equals("once")
                && parts[i + 3].matches("\\d{1,18}");
        long period = isJob ? Long.parseLong(parts[i + 3]) : 0;
        leases.put(parts[i], new Shared(new Token(parts[i], parts[i + 1]), period));
      }
    }
  }

  /** Returns a lease whose token is current here: the name may be a fence in another database. */
  Optional<Shared> find(List<String> fences) {
    return fences.stream()
        .map(leases::get)
        .filter(shared -> shared != null && shared.refusal() != RefusalReason.STALE)
        .findFirst();
  }

  /** One lease of {@code run}. The threads of the job take turns with it. */
  final class Shared implements OutsideLock {
    private final Token token;
    private final long periodMillis;
    private final Semaphore turn = new Semaphore(1, true);

    private Shared(Token token, long periodMillis) {
      this.token = token;
      this.periodMillis = periodMillis;
    }

    /** Returns whether {@code run} starts its job at most once in this period. */
    boolean coversPeriod(Duration period) {
      return periodMillis >= period.toMillis();
    }

    /** Returns null if another thread has the lease for the whole wait. */
    Grant acquire(Duration wait) throws InterruptedException {
      if (!(wait.isZero()
          ? turn.tryAcquire()
          : turn.tryAcquire(wait.toNanos(), TimeUnit.NANOSECONDS))) {
        return null;
      }
      var grant = new Grant(service, token, Grant.Kind.OUTER, null);
      grant.addExternalLock(new External(this));
      return grant;
    }

    @Override
    public boolean renew() throws InterruptedException {
      Deadline end = Deadline.after(RENEWAL_TIMEOUT);
      while (refusal() == RefusalReason.NOT_RENEWED && !end.hasPassed()) {
        Thread.sleep(POLL_INTERVAL.toMillis());
      }
      return refusal() == null;
    }

    @Override
    public void release() {
      turn.release();
    }

    /** Returns why Postgres refuses the token, or null. */
    private RefusalReason refusal() {
      try {
        service.verify(token);
        return null;
      } catch (FencegateException e) {
        if (!RefusalReason.isRefusal(e)) {
          throw e;
        }
        return RefusalReason.of(e);
      }
    }
  }
}
