package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import fencegate.shedlock.FencedLockProvider;
import fencegate.shedlock.FencedTaskExecutor;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.FutureTask;
import java.util.concurrent.SubmissionPublisher;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Stream;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.reactivestreams.Publisher;
import org.springframework.jdbc.core.JdbcTemplate;

/** The warnings for work that is returned, or that outlives its lock. */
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
          warningsOf(
              () -> {
                assertThrows(LeaseLostException.class, task.get()::run);
                assertThrows(LeaseLostException.class, task.get()::run);
              });
      assertEquals(1, count(warnings, table), warnings.toString());
      assertEquals(List.of(), paid(table));
    }
  }

  private static long warningsOfTwoShedLockRuns(Object result) {
    var provider = new FencedLockProvider(LOCKS, configuration -> Optional.of(() -> {}));
    var executor = new FencedTaskExecutor(new DefaultLockingTaskExecutor(provider));
    var lock = new LockConfiguration(Instant.now(), name(), Duration.ofHours(1), Duration.ZERO);
    List<String> warnings =
        warningsOf(
            () -> {
              assertSame(result, executor.executeWithLock(() -> result, lock).getResult());
              assertSame(result, executor.executeWithLock(() -> result, lock).getResult());
            });
    return count(warnings, lock.getName());
  }

  @Test
  void shedLockTaskThatReturnsItsWorkGetsOneWarning() {
    Publisher<Object> likeMono = subscriber -> fail("the client must not subscribe");
    Stream.of(
            new CompletableFuture<>(),
            new CompletableFuture<>().minimalCompletionStage(),
            new FutureTask<>(() -> 1),
            new SubmissionPublisher<>(),
            likeMono,
            Stream.of(1))
        .forEach(result -> assertEquals(1, warningsOfTwoShedLockRuns(result), "" + result));
  }

  @Test
  void finishedResultGetsNoWarning() {
    Stream.of(
            null,
            List.of(1),
            CompletableFuture.completedFuture(1),
            CompletableFuture.completedStage(1))
        .forEach(result -> assertEquals(0, warningsOfTwoShedLockRuns(result), "" + result));
  }

  @Test
  void wrappedTaskThatReturnsItsWorkGetsOneWarning() throws Exception {
    try (var lease = LOCKS.lock(name())) {
      Callable<Object> task = CompletableFuture::new;
      assertEquals(1, count(warningsOf(lease.wrap(task)::call), lease.name()));
      assertEquals(0, count(warningsOf(lease.wrap(task)::call), lease.name()));
    }
  }
}
