package fencegate;

import java.time.Duration;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.TimeUnit;

/**
 * Notices when another client takes the fence of an external lock. Such a lease has no renewals
 * that would.
 */
final class Takeovers {
  private static final Duration POLL_INTERVAL = Duration.ofSeconds(1);

  /**
   * The 1-based indexes of the stale tokens. It must not renew them: after a restart of Postgres,
   * that needs the external lock. A standby may not have a token yet.
   */
  private static final String STALE_TOKENS =
      """
      select array(
        select n::int from unnest(?::text[], ?::text[]) with ordinality held(fence, token, n)
         where (fencegate.refusal(fence, sha256(convert_to(token, 'UTF8')))).reason = 'stale'
           and not pg_is_in_recovery())\
      """;

  private final Pool pool;
  private final Set<Grant> grants = new HashSet<>();
  private boolean isPolling;

  Takeovers(Pool pool) {
    this.pool = pool;
  }

  synchronized void add(Grant grant) {
    grants.add(grant);
    if (!isPolling) {
      Threads.start("takeovers", this::run);
      isPolling = true;
    }
  }

  synchronized void remove(Grant grant) {
    grants.remove(grant);
  }

  synchronized void close() {
    grants.clear();
    notifyAll();
  }

  private void run() {
    for (List<Grant> held = awaitPoll(); !held.isEmpty(); held = awaitPoll()) {
      try {
        poll(held);
      } catch (RuntimeException e) {
        // An outage is no loss: the token has no expiry.
        Errors.LOG.log(System.Logger.Level.DEBUG, "poll for takeovers failed: " + e.getMessage());
      }
    }
  }

  /** Returns the grants that are still held. Without any, the thread has to end. */
  private synchronized List<Grant> awaitPoll() {
    try {
      TimeUnit.NANOSECONDS.timedWait(this, POLL_INTERVAL.toNanos());
    } catch (InterruptedException e) {
      Errors.LOG.log(System.Logger.Level.DEBUG, "the poll goes on: leases are still held");
    }
    grants.removeIf(grant -> !grant.isRenewable());
    isPolling = !grants.isEmpty();
    return List.copyOf(grants);
  }

  private void poll(List<Grant> held) {
    Object fences = held.stream().map(grant -> grant.token.fence()).toArray(String[]::new);
    Object tokens = held.stream().map(grant -> grant.token.text()).toArray(String[]::new);
    for (int index : (Integer[]) pool.query(STALE_TOKENS, fences, tokens)[0]) {
      held.get(index - 1).markLost();
    }
  }
}
