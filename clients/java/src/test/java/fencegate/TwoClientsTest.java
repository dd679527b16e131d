package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import java.sql.Connection;
import java.util.List;
import java.util.concurrent.ExecutionException;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;

/** A lease guards the data sources of every client for its database. */
@SuppressWarnings("try") // A lease guards its block without being named in it.
class TwoClientsTest {
  /** Its address differs from that of {@code LOCKS}. */
  private final Fencegate other = new Fencegate(jdbcUrl("PGBOUNCER_URL") + "&prepareThreshold=0");

  private final DataSource source = other.guard(new DriverManagerDataSource(URL));

  /** The name of both the table and the fence. */
  private String name;

  @BeforeEach
  void createTable() throws Exception {
    name = invoices();
  }

  @AfterEach
  void disconnect() {
    other.close();
  }

  private int payThrough(DataSource database, int id) {
    return new JdbcTemplate(database)
        .update("update " + name + " set paid = true where id = ?", id);
  }

  @Test
  void sourceOfAnotherClientWritesNothingAfterATakeover() throws Exception {
    try (var lease = LOCKS.lock(name)) {
      payThrough(source, 1);
      steal(name);
      assertThrows(LeaseLostException.class, () -> payThrough(source, 2));
      assertThrows(ExecutionException.class, onLoan(() -> payThrough(source, 3))::get);
    }
    assertEquals(List.of(1), paid(name));
  }

  @Test
  void openTransactionOfAnotherClientKeepsTheLock() throws Exception {
    try (Connection connection = source.getConnection()) {
      connection.setAutoCommit(false);
      LOCKS.lock(name).close();
      steal(name);
      assertThrows(LeaseLostException.class, () -> pay(connection, name, 1));
    }
  }

  @Test
  void leaderForAllThreadsGuardsTheSourceOfAnotherClient() throws Exception {
    LOCKS.lead(
        name,
        LockOptions.defaults().withAllThreads(),
        lease -> {
          String tokens = "select current_setting('fencegate.token', true)";
          var query = inThread(() -> new JdbcTemplate(source).queryForObject(tokens, String.class));
          assertEquals(lease.token(), query.get());
        });
  }

  @Test
  void guardsOfTwoClientsShareOneConnection() throws Exception {
    DataSource twice = STRICT_LOCKS.guard(source);
    assertNoLease(() -> payThrough(twice, 1));
    try (var lease = other.lock(name)) {
      payThrough(twice, 2);
      steal(name);
      assertThrows(LeaseLostException.class, () -> payThrough(twice, 3));
    }
    assertEquals(List.of(2), paid(name));
  }

  @Test
  void lockOfAnotherClientStandsInForALeaseThatHasEnded() throws Exception {
    Lease lease = LOCKS.lock(name);
    var task =
        lease.wrap(() -> {
          try (var own = other.lock(name)) {
            return payThrough(source, 1);
          }
        });
    lease.close();
    assertEquals(1, task.call());
  }

  @Test
  void leaseOfAnotherDatabaseIsIgnoredEvenIfTheServerHidesItsIdentifier() throws Exception {
    sql("create database %s", name);
    sql("create role %s login", name);
    String url = URL.replace("/postgres?", "/" + name + "?");
    new JdbcTemplate(new DriverManagerDataSource(url))
        .execute("revoke execute on function pg_control_system from public");
    try (var elsewhere = new Fencegate(url, name, null);
        var stale = elsewhere.adopt(name, "1-" + "0".repeat(32))) {
      payThrough(source, 1);
    }
    assertEquals(List.of(1), paid(name));
  }
}
