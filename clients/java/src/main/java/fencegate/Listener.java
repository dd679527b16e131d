package fencegate;

import static java.nio.charset.StandardCharsets.US_ASCII;

import java.security.MessageDigest;
import java.security.NoSuchAlgorithmException;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.HexFormat;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;
import org.postgresql.PGConnection;
import org.postgresql.PGNotification;

/** Ends a waiter's pause when Postgres notifies it of a release. Without that, it still polls. */
final class Listener {
  private static final int IDLE_TIMEOUT_MILLIS = 2000;

  /** A connection that only listens cannot notice that it has gone silent. */
  private static final Duration MAX_CONNECTION_AGE = Duration.ofMinutes(1);

  private final Pool pool;
  private final Map<String, Semaphore> waiters = new ConcurrentHashMap<>();
  private final AtomicBoolean isRunning = new AtomicBoolean();
  private volatile Deadline nextStart = Deadline.after(Duration.ZERO);

  Listener(Pool pool) {
    this.pool = pool;
  }

  /** Has each notification for this nonce release a permit. It may be called again. */
  void subscribe(UUID nonce, Semaphore alarm) {
    waiters.put(wakeKey(nonce), alarm);
    if (nextStart.hasPassed() && isRunning.compareAndSet(false, true)) {
      Threads.start("listener", this::listen);
    }
  }

  void unsubscribe(UUID nonce) {
    waiters.remove(wakeKey(nonce));
  }

  private void listen() {
    Deadline end = Deadline.after(MAX_CONNECTION_AGE);
    try (Pool.Session session = pool.open();
        Statement statement = session.connection().createStatement()) {
      if (session.isBehindPooler()) {
        nextStart = end;
        return;
      }
      statement.execute("listen fencegate");
      PGConnection driver = session.connection().unwrap(PGConnection.class);
      Deadline idle = Deadline.after(Duration.ZERO);
      do {
        if (!waiters.isEmpty()) {
          idle = Deadline.after(Duration.ofMillis(IDLE_TIMEOUT_MILLIS));
        }
        for (PGNotification notification : driver.getNotifications(IDLE_TIMEOUT_MILLIS)) {
          Semaphore alarm = waiters.get(notification.getParameter());
          if (alarm != null) {
            alarm.release();
          }
        }
      } while (!end.hasPassed() && !(waiters.isEmpty() && idle.hasPassed()));
      // The connection may go back to a pool.
      statement.execute("unlisten fencegate");
    } catch (SQLException e) {
      Errors.LOG.log(System.Logger.Level.DEBUG, "waiting without notifications", e);
      nextStart = Deadline.after(Pool.REQUEST_TIMEOUT);
    } finally {
      isRunning.set(false);
    }
  }

  /** The same as the SQL function fencegate.wake_key. */
  private static String wakeKey(UUID nonce) {
    try {
      byte[] hash =
          MessageDigest.getInstance("SHA-256").digest(nonce.toString().getBytes(US_ASCII));
      return HexFormat.of().formatHex(hash, 0, 8);
    } catch (NoSuchAlgorithmException e) {
      throw new AssertionError("every Java platform has SHA-256", e);
    }
  }
}
