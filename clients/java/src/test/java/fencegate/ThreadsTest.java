package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import java.net.URLClassLoader;
import java.time.Duration;
import java.util.concurrent.FutureTask;
import org.junit.jupiter.api.Test;

/** Interrupts of virtual threads, and the class loader of the client's own threads. */
@SuppressWarnings("try") // A lease guards its block without being named in it.
class ThreadsTest {
  private final String fence = name();

  @Test
  void threadThatIsInterruptedDuringItsRequestLeavesNoLock() throws Exception {
    var options = LockOptions.defaults().withTtl(Duration.ofMinutes(10));
    var request =
        new FutureTask<>(
            () -> assertThrows(InterruptedException.class, () -> LOCKS.lock(fence, options)));
    sql("begin; lock table fencegate.current_token in exclusive mode");
    try {
      Thread thread = Thread.startVirtualThread(request);
      eventually(
          () -> sql("select 1 from pg_locks where locktype = 'relation' and not granted") != null);
      thread.interrupt();
    } finally {
      sql("commit");
    }
    request.get();
    assertFalse(isHeld(fence));
  }

  @Test
  void interruptedThreadReleases() throws Exception {
    var holder =
        new FutureTask<>(() -> {
          try (var lease = LOCKS.lock(fence)) {
            Thread.currentThread().interrupt();
          }
          return Thread.interrupted() && !isHeld(fence);
        });
    Thread.startVirtualThread(holder);
    assertTrue(holder.get());
  }

  @Test
  void leaderHasTheClassLoaderOfItsCaller() throws Exception {
    try (var loader = new URLClassLoader(new java.net.URL[0])) {
      inThread(
              () -> {
                Thread.currentThread().setContextClassLoader(loader);
                LOCKS.lead(
                    fence,
                    lease -> assertSame(loader, Thread.currentThread().getContextClassLoader()));
                return null;
              })
          .get();
    }
  }
}
