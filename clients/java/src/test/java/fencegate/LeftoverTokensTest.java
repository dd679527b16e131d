package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.List;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;

/** A script that commits leaves no token on its connection, however its last transaction ends. */
@SuppressWarnings("try") // A lease guards its block without being named in it.
class LeftoverTokensTest {
  @ParameterizedTest
  @CsvSource({
    "autocommit, open, commit",
    "autocommit, open, rollback",
    "autocommit, failed, rollback",
    "new transaction, open, commit",
    "new transaction, open, rollback",
    "new transaction, open, close",
    "new transaction, failed, rollback",
    "new transaction, failed, close",
    "entered transaction, open, commit",
    "entered transaction, open, rollback",
    "entered transaction, open, close",
    "entered transaction, failed, rollback",
    "entered transaction, failed, close"
  })
  void nextUserOfTheConnectionHasNoToken(String start, String state, String end) throws Exception {
    String fence = name();
    String table = invoices();
    sql("select fencegate.protect('%s', fence => '%s')", table, fence);
    String script =
        "update @ set paid = true where id = 1; commit; begin; update @ set paid = true where id = 2"
            .replace("@", table);

    try (HikariDataSource pool = pool(URL, 1)) {
      DataSource source = LOCKS.guard(pool);
      try (var lease = LOCKS.lock(fence);
          Connection connection = source.getConnection()) {
        connection.setAutoCommit(start.equals("autocommit"));
        if (start.equals("entered transaction")) {
          execute(connection, "select 1");
        }
        if (state.equals("failed")) {
          assertThrows(SQLException.class, () -> execute(connection, script + "; select 1 / 0"));
        } else {
          execute(connection, script);
        }
        if (!end.equals("close")) {
          execute(connection, end);
        }
      }

      // The second user shows that the first one's rollback has not brought the token back.
      for (int user = 0; user < 2; user++) {
        try (Connection connection = source.getConnection()) {
          connection.setAutoCommit(false);
          var error = assertThrows(SQLException.class, () -> pay(connection, table, 3));
          assertTrue(error.getMessage().contains("has no token"), error.getMessage());
        }
      }
    }
    assertEquals(end.equals("commit") ? List.of(1, 2) : List.of(1), paid(table));
  }

  @Test
  void failedTransactionThatOutlastsItsConnectionCannotCommit() throws Exception {
    String table = invoices();
    try (Connection physical = DriverManager.getConnection(URL)) {
      physical.setAutoCommit(false);
      DataSource source = LOCKS.guard(new SingleConnectionDataSource(physical, true));
      try (var lease = LOCKS.lock(name())) {
        try (Connection connection = source.getConnection()) {
          assertThrows(
              SQLException.class,
              () -> execute(connection, "select 1; commit; begin; select 1 / 0"));
        }
        assertEquals(
            "25P02", assertThrows(SQLException.class, () -> pay(physical, table, 1)).getSQLState());
        physical.rollback();
      }
      pay(physical, table, 2);
      physical.commit();
    }
    assertEquals(List.of(2), paid(table));
  }
}
