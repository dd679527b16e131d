package fencegate;

import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Array;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.FutureTask;
import java.util.logging.Level;
import java.util.logging.Logger;
import org.junit.jupiter.api.function.Executable;
import org.postgresql.PGConnection;

/** The servers that tests/run/java has started, and what an operator does with them. */
public final class Fixtures {
  public static final String URL = jdbcUrl("DATABASE_URL");
  public static final Fencegate LOCKS = new Fencegate(URL);
  static final Fencegate STRICT_LOCKS = new Fencegate(URL).requireLease();

  private static Connection operator;

  private Fixtures() {}

  static String variable(String name) {
    return Objects.requireNonNull(System.getenv(name), name + " is not set: run tests/run/java");
  }

  static String jdbcUrl(String variable) {
    return JdbcUrl.of(variable(variable));
  }

  public static HikariDataSource pool(String url, int size) {
    var pool = new HikariDataSource();
    pool.setJdbcUrl(url);
    pool.setMaximumPoolSize(size);
    pool.setMinimumIdle(0);
    return pool;
  }

  /** Runs a statement without any lease, and returns its first value. */
  public static synchronized Object sql(String text, Object... values) throws SQLException {
    if (operator == null || operator.isClosed()) {
      operator = DriverManager.getConnection(URL);
    }
    try (Statement statement = operator.createStatement()) {
      if (!statement.execute(text.formatted(values))) {
        return null;
      }
      ResultSet rows = statement.getResultSet();
      Object value = rows.next() ? rows.getObject(1) : null;
      return value instanceof Array array ? List.of((Object[]) array.getArray()) : value;
    }
  }

  /** Returns a name that no other test uses, for a fence or a table. */
  public static String name() {
    return "t" + UUID.randomUUID().toString().replace("-", "");
  }

  /** Returns the name of a new table with the unpaid invoices 1 to 9. */
  public static String invoices() throws SQLException {
    String table = name();
    sql("create table %s (id int primary key, paid boolean not null)", table);
    sql("insert into %s select generate_series(1, 9), false", table);
    return table;
  }

  public static Object paid(String table) throws SQLException {
    return sql("select array(select id from %s where paid order by id)", table);
  }

  static void pay(Connection connection, String table, int id) throws SQLException {
    execute(connection, "update %s set paid = true where id = %d".formatted(table, id));
  }

  static void execute(Connection connection, String text) throws SQLException {
    try (Statement statement = connection.createStatement()) {
      statement.execute(text);
    }
  }

  static void terminate(Connection connection) throws SQLException {
    sql(
        "select pg_terminate_backend(%d, 60000)",
        connection.unwrap(PGConnection.class).getBackendPID());
  }

  /** Gives the fence to another client, and returns its token. */
  public static String steal(String fence) throws SQLException {
    sql("select fencegate.force_release('%s')", fence);
    return (String) sql("select fencegate.acquire('%s')", fence);
  }

  public static boolean isHeld(String fence) throws SQLException {
    return sql("select 1 from fencegate.fences where name = '%s' and held", fence) != null;
  }

  /** The outcomes of the fence's leases, the oldest first. */
  public static Object history(String fence) throws SQLException {
    return sql(
        "select array(select outcome from fencegate.history where fence = '%s' order by number)",
        fence);
  }

  /**
   * Waits for the release first. It is repeated in the background if a connection was closed in a
   * transaction, because {@code close} returns before Postgres has rolled that back.
   */
  static Object historyAfterRelease(String fence) throws Exception {
    eventually(() -> !isHeld(fence));
    return history(fence);
  }

  static synchronized void restartPostgres() throws Exception {
    if (operator != null) {
      operator.close();
    }
    var restart = new ProcessBuilder("sh", "-c", "cd / && " + variable("RESTART_POSTGRES"));
    assertEquals(0, restart.start().waitFor(), "Postgres did not start again");
  }

  public static void eventually(Callable<Boolean> condition) throws Exception {
    Deadline end = Deadline.after(Duration.ofSeconds(40));
    while (!condition.call()) {
      assertFalse(end.hasPassed(), "the condition did not come true");
      Thread.sleep(20);
    }
  }

  public static <T> FutureTask<T> inThread(Callable<T> work) {
    var task = new FutureTask<>(work);
    Threads.start("test", task);
    return task;
  }

  /** Runs the work in a thread that borrows the caller's leases. */
  static <T> FutureTask<T> onLoan(Callable<T> work) {
    var task = new FutureTask<>(work);
    Threads.start("test", Lease.lendTo(task));
    return task;
  }

  /** Runs a job, and returns whether its call has thrown because of an uncommitted transaction. */
  static boolean failsUncommitted(Callable<JobResult> call) throws Exception {
    try {
      assertEquals(JobResult.RAN, call.call());
      return false;
    } catch (FencegateException e) {
      assertEquals(FencegateException.class, e.getClass());
      assertTrue(e.getMessage().contains("commit"), e.getMessage());
      return true;
    }
  }

  /** Returns the warnings that the client logs during the work. */
  public static List<String> warningsOf(Executable work) {
    var warnings = new CopyOnWriteArrayList<String>();
    Logger log = Logger.getLogger("fencegate");
    log.setLevel(Level.WARNING);
    log.setFilter(record -> !warnings.add(record.getMessage()));
    try {
      assertDoesNotThrow(work);
    } finally {
      log.setFilter(null);
    }
    return warnings;
  }

  /** Asserts that the work fails for lack of a lease, and that the client logs that. */
  public static void assertNoLease(Executable work) {
    List<String> warnings =
        warningsOf(() -> {
          Exception error = assertThrows(Exception.class, work);
          assertTrue(
              Errors.causes(error).anyMatch(NoLeaseException.class::isInstance), error.toString());
        });
    assertTrue(warnings.toString().contains("has no lease"), warnings.toString());
  }

  /** Returns the loss that has caused the error, or null. */
  public static LeaseLostException lossIn(Throwable error) {
    return LeaseLostException.findIn(error).orElse(null);
  }
}
