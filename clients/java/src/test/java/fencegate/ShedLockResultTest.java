package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import fencegate.shedlock.FencedLockProvider;
import fencegate.shedlock.FencedTaskExecutor;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.ForkJoinTask;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.SubmissionPublisher;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockingTaskExecutor.TaskWithResult;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.reactivestreams.Publisher;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;

/** ShedLock tasks that return their work. */
@Timeout(60)
class ShedLockResultTest {
  private static final JdbcTemplate JDBC =
      new JdbcTemplate(LOCKS.guard(new DriverManagerDataSource(URL)));

  private final LockingTaskExecutor executor =
      new FencedTaskExecutor(
          new DefaultLockingTaskExecutor(
              new FencedLockProvider(LOCKS, new JdbcTemplateLockProvider(JDBC))));

  private String name = name();

  /** A future, and the action that does its work. */
  private record Work(Future<Integer> future, Runnable action) {
    static Work of(String type, Callable<Integer> body) {
      if (type.equals("CompletableFuture")) {
        var future = new CompletableFuture<Integer>();
        return new Work(future, () -> complete(future, body));
      }
      var task = new FutureTask<>(body);
      return new Work(task, task);
    }

    private static void complete(CompletableFuture<Integer> future, Callable<Integer> body) {
      try {
        future.complete(body.call());
      } catch (Exception e) {
        future.completeExceptionally(e);
      }
    }
  }

  @BeforeAll
  static void createTable() throws Exception {
    sql(ShedLockTest.TABLE);
  }

  /** Returns null if the run was skipped. */
  private <T> T run(TaskWithResult<T> task) {
    var lock = new LockConfiguration(Instant.now(), name, Duration.ofHours(1), Duration.ZERO);
    return assertDoesNotThrow(() -> executor.executeWithLock(task, lock).getResult());
  }

  @ParameterizedTest
  @CsvSource({
    "CompletableFuture, true",
    "CompletableFuture, false",
    "FutureTask, true",
    "FutureTask, false"
  })
  void lockIsKeptUntilTheFutureIsDone(String type, boolean succeeds) throws Exception {
    Work work = Work.of(type, () -> succeeds ? 7 : Integer.parseInt("seven"));
    Future<Integer> result = run(work::future);
    assertInstanceOf(work.future.getClass(), result);
    assertTrue(Lease.current().isEmpty());
    assertNull(run(() -> "overlaps"));
    work.action.run();
    if (succeeds) {
      assertEquals(7, result.get());
    } else {
      var error = assertThrows(ExecutionException.class, result::get);
      assertInstanceOf(NumberFormatException.class, error.getCause());
    }
    assertEquals(List.of(succeeds ? "released" : "failed"), history(name));
    assertEquals("next", run(() -> "next"));
  }

  @ParameterizedTest
  @ValueSource(strings = {"CompletableFuture", "FutureTask"})
  void cancellationReachesTheWorkAndUnlocks(String type) throws Exception {
    Work work = Work.of(type, () -> 7);
    Future<Integer> result = run(work::future);
    assertTrue(result.cancel(true));
    assertTrue(work.future.isCancelled() && result.isCancelled());
    assertEquals(List.of("failed"), historyAfterRelease(name));
  }

  @Test
  void futureOfAnotherClassIsReturnedAsItIs() throws Exception {
    var source = new CompletableFuture<Integer>();
    CompletionStage<Integer> stage = source.minimalCompletionStage();
    assertSame(stage, run(() -> stage));
    assertTrue(isHeld(name));
    source.complete(7);

    ForkJoinTask<Integer> task = ForkJoinTask.adapt(() -> 7);
    assertSame(task, run(() -> task));
    assertTrue(isHeld(name));
    task.invoke();
    assertEquals(List.of("released", "released"), historyAfterRelease(name));
  }

  @Test
  void workOfTheFutureIsRefusedAfterATakeover() throws Exception {
    name = invoices();
    Work work = Work.of("FutureTask", () -> JDBC.update("update " + name + " set paid = true"));
    var task = new Runnable[1];
    Future<Integer> result =
        run(() -> {
          task[0] = Lease.lendTo(work.action);
          return work.future;
        });
    steal(name);
    task[0].run();
    assertNotNull(lossIn(assertThrows(ExecutionException.class, result::get)));
    assertEquals(List.of(), paid(name));
  }

  @Test
  void finishedOrScheduledResultDoesNotKeepTheLock() throws Exception {
    var scheduler = Executors.newSingleThreadScheduledExecutor();
    for (Object result :
        List.of(
            List.of(1),
            CompletableFuture.completedStage(1),
            scheduler.schedule(() -> 1, 1, TimeUnit.HOURS),
            CompletableFuture.failedFuture(new ArithmeticException()))) {
      assertEquals(List.of(), warningsOf(() -> assertSame(result, run(() -> result))));
    }
    scheduler.shutdownNow();
    assertEquals(List.of("released", "released", "released", "failed"), history(name));
  }

  @Test
  void streamIsConsumedUnderTheLock() {
    Stream<Boolean> result = run(() -> Stream.of(1, 2).map(n -> Lease.current().isPresent()));
    assertEquals(List.of(true, true), result.toList());
  }

  @Test
  void otherLazyResultGetsOneWarning() {
    Publisher<Object> likeMono = subscriber -> fail("the client must not subscribe");
    for (Object result : List.of(new SubmissionPublisher<>(), likeMono, IntStream.of(1))) {
      name = name();
      assertEquals(1, warningsOf(() -> assertSame(result, run(() -> result))).size());
      assertEquals(0, warningsOf(() -> assertSame(result, run(() -> result))).size());
    }
  }
}
