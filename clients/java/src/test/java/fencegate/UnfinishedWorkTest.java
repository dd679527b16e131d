package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import fencegate.shedlock.FencedLockProvider;
import fencegate.shedlock.FencedTaskExecutor;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Stream;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;

/** Tasks of {@code wrap} that are not finished when their job or block ends. */
@Timeout(60)
class UnfinishedWorkTest {
  private static long count(List<String> warnings, String fence) {
    return warnings.stream().filter(warning -> warning.contains(fence)).count();
  }

  @ParameterizedTest
  @ValueSource(strings = {"lock", "take", "onceFor", "oncePer", "lead"})
  void lateTaskGetsOneWarning(String call) throws Exception {
    String table = invoices();
    try (var pool = pool(URL, 1)) {
      var jdbc = new JdbcTemplate(LOCKS.guard(pool));
      var task = new AtomicReference<Runnable>();
      Job<RuntimeException> job =
          lease -> task.set(lease.wrap(() -> jdbc.execute("update " + table + " set paid = true")));
      switch (call) {
        case "onceFor" -> LOCKS.onceFor(table, "2026-01-01", job);
        case "oncePer" -> LOCKS.oncePer(table, Duration.ofHours(1), job);
        case "lead" -> LOCKS.lead(table, job);
        default -> {
          try (var lease =
              call.equals("lock") ? LOCKS.lock(table) : LOCKS.take(table, () -> true)) {
            job.run(lease);
          }
        }
      }
      List<String> warnings =
          warningsOf(() -> {
            assertThrows(LeaseLostException.class, task.get()::run);
            assertThrows(LeaseLostException.class, task.get()::run);
          });
      assertEquals(1, count(warnings, table), warnings.toString());
      assertEquals(List.of(), paid(table));
    }
  }

  @ParameterizedTest
  @ValueSource(strings = {"onceFor", "oncePer", "ShedLock"})
  void jobWaitsForItsRunningAndQueuedTasks(String call) throws Exception {
    String table = invoices();
    var jdbc = new JdbcTemplate(LOCKS.guard(new DriverManagerDataSource(URL)));
    String slowly = "update " + table + " set paid = true from pg_sleep(0.3) where id = ?";
    var executor = Executors.newSingleThreadExecutor();
    Runnable job =
        () -> {
          Lease lease = Lease.current().orElseThrow();
          Stream.of(1, 2, 3)
              .forEach(id -> executor.submit(lease.wrap(() -> jdbc.update(slowly, id))));
        };
    switch (call) {
      case "onceFor" -> LOCKS.onceFor(table, "2026-01-01", lease -> job.run());
      case "oncePer" -> LOCKS.oncePer(table, Duration.ofHours(1), lease -> job.run());
      default -> {
        var provider = new FencedLockProvider(LOCKS, configuration -> Optional.of(() -> {}));
        var lock = new LockConfiguration(Instant.now(), table, Duration.ofHours(1), Duration.ZERO);
        new FencedTaskExecutor(new DefaultLockingTaskExecutor(provider)).executeWithLock(job, lock);
      }
    }
    assertEquals(List.of(1, 2, 3), paid(table));
    assertEquals(List.of("released"), history(table));
    executor.shutdown();
  }

  @Test
  void jobSucceedsWithinMaxHoldBesideATaskThatRunsUntilTheLeaseEnds() {
    var options = LockOptions.defaults().withMaxHold(Duration.ofSeconds(3));
    Job<RuntimeException> job =
        lease ->
            inThread(
                lease.wrap(() -> {
                  eventually(lease::isLost);
                  return null;
                }));
    assertEquals(JobResult.RAN, LOCKS.onceFor(name(), "2026-01-01", options, job));
  }

  @Test
  @Timeout(8) // Less than the longest wait.
  void jobDoesNotWaitForATaskThatNeverStarts() {
    Job<RuntimeException> job = lease -> lease.wrap(() -> {});
    assertEquals(JobResult.RAN, LOCKS.onceFor(name(), "2026-01-01", job));
  }
}
