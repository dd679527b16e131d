package fencegate.shedlock;

import fencegate.Fencegate;
import fencegate.Lease;
import fencegate.LeaseLostException;
import fencegate.OutsideLock;
import java.time.Duration;
import java.time.Instant;
import java.util.Optional;
import net.javacrumbs.shedlock.core.ClockProvider;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;

/**
 * Adds a fence to the locks of any provider of ShedLock. A job that outlasts {@code lockAtMostFor}
 * cannot write once its successor has begun. The fence has the lock's name.
 */
public final class FencedLockProvider implements LockProvider {
  private final Fencegate locks;
  private final LockProvider provider;

  /** A {@code KeepAliveLockProvider} belongs inside this one. */
  public FencedLockProvider(Fencegate locks, LockProvider provider) {
    this.locks = locks;
    this.provider = provider;
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration configuration) {
    var inner = new InnerLock(configuration);
    try {
      return Optional.of(new FencedLock(inner, locks.take(configuration.getName(), inner)));
    } catch (LeaseLostException e) {
      inner.release();
      return Optional.empty();
    } catch (RuntimeException e) {
      inner.release();
      throw e;
    }
  }

  /** The lock of the other provider. */
  private final class InnerLock implements OutsideLock {
    private final LockConfiguration configuration;

    /** Null before it is acquired, and after it is lost. */
    private volatile SimpleLock lock;

    /** Null before the first request. */
    private volatile Instant end;

    InnerLock(LockConfiguration configuration) {
      this.configuration = configuration;
    }

    /**
     * The first call acquires the lock, so the fence's state is older than the lock. Not every
     * provider can renew one: later calls only tell whether its time is over.
     */
    @Override
    public boolean renew() {
      if (end == null) {
        end = configuration.getLockAtMostUntil();
        lock = provider.lock(configuration).orElse(null);
        return lock != null;
      }

      return lock != null && ClockProvider.now().isBefore(end);
    }

    boolean extend(Duration atMostFor, Duration atLeastFor) {
      Instant asked = ClockProvider.now();
      lock = Fencegate.unguarded(() -> lock.extend(atMostFor, atLeastFor)).orElse(null);
      end = asked.plus(atMostFor);
      return lock != null;
    }

    /** Also after its time: a {@code KeepAliveLockProvider} extends the lock until this call. */
    @Override
    public void release() {
      if (lock != null) {
        Fencegate.unguarded(lock::unlock);
      }
    }
  }

  /** It can be unlocked after a failed extension, too: until then its thread stays guarded. */
  private record FencedLock(InnerLock inner, Lease lease) implements SimpleLock {
    @Override
    public void unlock() {
      lease.release();
    }

    @Override
    public Optional<SimpleLock> extend(Duration atMostFor, Duration atLeastFor) {
      return inner.lock != null && inner.extend(atMostFor, atLeastFor)
          ? Optional.of(this)
          : Optional.empty();
    }
  }
}
