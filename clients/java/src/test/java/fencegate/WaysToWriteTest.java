package fencegate;

import static fencegate.Fixtures.*;
import static java.util.Map.entry;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import fencegate.Ways.Row;
import fencegate.Ways.Way;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.function.IntFunction;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestFactory;

/**
 * Runs each way to write without a lock, while it is held, and after it was lost, in a task that
 * borrows the lease, and on a pool that requires a lease. The rows decide.
 */
class WaysToWriteTest {
  /** The way that covers each case of the list that all clients share. */
  private static final Map<String, String> COVERED =
      Map.ofEntries(
          entry("statement", "execute"),
          entry("parameters", "a prepared statement, often"),
          entry("prepared", "a prepared statement, often"),
          entry("after-comment", "after comments"),
          entry("function", "a function in a query"),
          entry("writing-with", "with"),
          entry("select-into", "select into"),
          entry("explain-analyze", "explain analyze"),
          entry("refresh", "refresh"),
          entry("large-object", "a large object"),
          entry("do-block", "a do block"),
          entry("batch", "a prepared batch"),
          entry("copy-in", "copy"),
          entry("copy-out", "copy out of an update"),
          entry("streamed-rows", "rows that are fetched one by one"),
          entry("script", "after set"),
          entry("script-with-transaction", "a script with begin and commit"),
          entry("script-after-commit", "a script that commits first"),
          entry("procedure-that-commits", "a procedure that commits"),
          entry("do-block-that-commits", "a do block that commits"),
          entry("concurrent-index", "an index"),
          entry("transaction", "execute, in a transaction"),
          entry("isolation-level", "an isolation level as text"),
          entry("after-commit-as-text", "after commit"),
          entry("after-rollback-as-text", "after rollback"),
          entry("after-chain", "after commit and chain"),
          entry("after-failed-commit", "after a failed commit"),
          entry("after-savepoint", "after a rollback to a savepoint"),
          entry("busy-pool", "a busy pool"),
          entry("custom-types", "a type map"));

  private static final List<HikariDataSource> POOLS = new ArrayList<>();
  private static String open;
  private static String billed;

  @BeforeAll
  static void createTables() throws Exception {
    sql(Ways.FIXTURES);
    open = invoices();
    billed = invoices();
    sql("select fencegate.protect('%s', '%1$s')", billed);
  }

  @AfterAll
  static void closePools() {
    POOLS.forEach(HikariDataSource::close);
  }

  @Test
  void tableCoversTheSharedList() throws Exception {
    assertEquals(
        Files.readAllLines(Path.of("../behaviour/ways.txt")).stream()
            .filter(line -> !line.isBlank() && !line.startsWith("#"))
            .map(line -> line.split("\\s")[0])
            .collect(Collectors.toSet()),
        COVERED.keySet());
    List<String> ways = direct().map(DynamicTest::getDisplayName).toList();
    assertEquals(List.of(), COVERED.values().stream().filter(way -> !ways.contains(way)).toList());
  }

  @TestFactory
  Stream<DynamicTest> direct() {
    return table(URL, true);
  }

  @TestFactory
  Stream<DynamicTest> withAutosaveAndUntypedParameters() {
    return table(URL + "&autosave=always&stringtype=unspecified", true);
  }

  @TestFactory
  Stream<DynamicTest> withTheSimpleProtocol() {
    return table(URL + "&preferQueryMode=simple", true);
  }

  @TestFactory
  Stream<DynamicTest> behindPgBouncer() {
    return table(jdbcUrl("PGBOUNCER_URL") + "&prepareThreshold=0", false);
  }

  private static Stream<DynamicTest> table(String url, boolean hasSessions) {
    POOLS.add(pool(url, 2));
    DataSource source = POOLS.get(POOLS.size() - 1);
    return Stream.of(
            tests(Ways.WAYS, source, true),
            tests(Ways.AFTER_AN_ENDING, source, true),
            hasSessions ? tests(Ways.ACROSS_TRANSACTIONS, source, true) : rejections(source),
            tests(Ways.OTHER_OBJECTS, source, false))
        .flatMap(tests -> tests);
  }

  private static Stream<DynamicTest> tests(
      Map<String, Way<DataSource>> ways, DataSource pool, boolean keepsToken) {
    DataSource source = LOCKS.guard(pool);
    return ways.entrySet().stream()
        .map(way ->
            DynamicTest.dynamicTest(
                way.getKey(),
                () ->
                    assertAll(
                        way.getKey(),
                        () -> checkOpenTable(way.getValue(), source),
                        () -> checkLoan(way.getValue(), source),
                        () -> checkRequiredLease(way.getValue(), STRICT_LOCKS.guard(pool)),
                        () -> {
                          if (keepsToken) {
                            checkProtectedTable(way.getValue(), source);
                          }
                        })));
  }

  private static Stream<DynamicTest> rejections(DataSource pool) {
    return Ways.ACROSS_TRANSACTIONS.entrySet().stream()
        .map(way ->
            DynamicTest.dynamicTest(way.getKey(), () -> checkRejected(way.getValue(), pool)));
  }

  private static void checkRejected(Way<DataSource> way, DataSource pool) throws Exception {
    sql("update %s set paid = false", open);
    DataSource source = LOCKS.guard(pool);
    way.write(source, new Row(open, 1));
    try (Lease lease = LOCKS.lock(name())) {
      var error = assertThrows(FencegateException.class, () -> way.write(source, new Row(open, 2)));
      assertTrue(error.getMessage().contains("behind a pooler"), error.getMessage());
      assertFalse(lease.isLost());
    }
    assertNoLease(() -> way.write(STRICT_LOCKS.guard(pool), new Row(open, 3, STRICT_LOCKS)));
    assertEquals(List.of(1), paid(open));
  }

  private static void checkLoan(Way<DataSource> way, DataSource source) throws Exception {
    sql("update %s set paid = false", open);
    IntFunction<Callable<Void>> write =
        id ->
            () -> {
              way.write(source, new Row(open, id));
              return null;
            };
    try (Lease lease = LOCKS.lock(name())) {
      onLoan(write.apply(1)).get();
      steal(lease.name());
      var error = assertThrows(ExecutionException.class, onLoan(write.apply(2))::get);
      assertNotNull(lossIn(error), error.toString());
    }
    assertEquals(List.of(1), paid(open));
  }

  private static void checkOpenTable(Way<DataSource> way, DataSource source) throws Exception {
    sql("update %s set paid = false", open);
    way.write(source, new Row(open, 1));
    Callable<Void> late;
    try (Lease held = LOCKS.lock(name())) {
      way.write(source, new Row(open, 2));
      late =
          held.wrap(() -> {
            way.write(source, new Row(open, 3));
            return null;
          });
    }
    var errors = new ArrayList<Exception>();
    errors.add(errorOf(late));
    Lease stale = LOCKS.lock(name());
    try {
      Callable<String> loss = () -> steal(stale.name());
      if (!Ways.AFTER_AN_ENDING.containsValue(way)) {
        loss.call();
      }
      // The second time, the client knows of the loss.
      for (int id : List.of(4, 5)) {
        errors.add(
            errorOf(() -> {
              way.write(source, new Row(open, id, loss, LOCKS));
              return null;
            }));
        assertTrue(stale.isLost(), "a refused write marks the lease as lost");
      }
    } finally {
      stale.release();
    }
    way.write(source, new Row(open, 6));
    assertEquals(List.of(1, 2, 6), paid(open));
    errors.forEach(error -> assertNotNull(lossIn(error), String.valueOf(error)));
  }

  private static void checkRequiredLease(Way<DataSource> way, DataSource source) throws Exception {
    sql("update %s set paid = false", open);
    assertNoLease(() -> way.write(source, new Row(open, 1, STRICT_LOCKS)));
    try (Lease lease = STRICT_LOCKS.lock(name())) {
      way.write(source, new Row(open, 2, STRICT_LOCKS));
      // The holder's token does not count for the connection's next user.
      Fencegate.unguarded(
          () -> assertNoLease(() -> way.write(source, new Row(open, 3, STRICT_LOCKS))));
      assertFalse(lease.isLost());
    }
    assertEquals(List.of(2), paid(open));
  }

  private static void checkProtectedTable(Way<DataSource> way, DataSource source) throws Exception {
    try (Lease lease = LOCKS.lock(billed)) {
      String reset = "update %s set paid = false".formatted(billed);
      sql(
          "do $$ begin perform fencegate.enter('%s', '%s'); %s; end $$",
          billed, lease.token(), reset);
      way.write(source, new Row(billed, 1));
      // No token stays on the connection.
      Fencegate.unguarded(
          () -> assertThrows(Exception.class, () -> way.write(source, new Row(billed, 2))));
    }
    assertFalse(isHeld(billed));
    assertEquals(List.of(1), paid(billed));
  }

  private static Exception errorOf(Callable<Void> write) {
    try {
      write.call();
      return null;
    } catch (Exception e) {
      return e;
    }
  }
}
