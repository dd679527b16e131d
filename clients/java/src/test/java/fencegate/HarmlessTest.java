package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;

import java.io.StringReader;
import java.sql.BatchUpdateException;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import javax.sql.DataSource;
import net.ttddyy.dsproxy.support.ProxyDataSourceBuilder;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.TestFactory;
import org.postgresql.PGConnection;
import org.postgresql.PGStatement;
import org.postgresql.ds.PGSimpleDataSource;

/**
 * Runs each program without fencegate, and then under a held lock. Both runs have to show the same
 * results, errors, rows and traces.
 */
@SuppressWarnings("try") // A lease guards its block without being named in it.
class HarmlessTest {
  private static final String TABLE =
      """
      drop table if exists harmless;
      create table harmless (id int primary key, other int unique deferrable initially deferred);
      insert into harmless values (1), (2)\
      """;
  private static final String MANY = "select n from generate_series(1, 200000) n";

  private interface Program {
    Object run(Connection connection) throws Exception;
  }

  private static final Map<String, Program> PROGRAMS = new LinkedHashMap<>();

  static {
    Stream.of(
            "insert into harmless values (3) returning id",
            "update harmless set id = id + 10",
            "delete from harmless where false",
            "select id from harmless where false",
            "select 1 / 0",
            "selec",
            "",
            "-- nothing",
            "insert into harmless values (1)",
            "update harmless set other = 1",
            "insert into harmless values (3); select count(*) from harmless",
            "insert into harmless values (3); select 1 / 0",
            "insert into harmless values (3); commit; select 1 / 0",
            "do $$ begin raise warning 'careful'; insert into harmless values (3); end $$",
            "do $$ begin insert into harmless values (3); commit; perform 1 / 0; end $$",
            "savepoint a",
            "deallocate missing",
            "commit",
            "commit prepared 'none'",
            "set transaction isolation level serializable",
            "begin; lock table harmless; insert into harmless values (3); commit",
            "prepare p as delete from harmless; execute p; deallocate p",
            "create index concurrently on harmless (other)",
            MANY)
        .forEach(text -> PROGRAMS.put('"' + text + '"', c -> results(c.createStatement(), text)));
    PROGRAMS.put(
        "a write as a query", c -> c.createStatement().executeQuery("delete from harmless"));
    PROGRAMS.put(
        "a query as a write",
        c -> c.createStatement().executeUpdate("delete from harmless returning id"));
    PROGRAMS.put("a large batch", c -> batch(c, 2000));
    PROGRAMS.put("a batch that fails late", c -> batch(c, 1));
    PROGRAMS.put("an empty batch", c -> Arrays.toString(c.createStatement().executeBatch()));
    PROGRAMS.put(
        "rows that are fetched in parts",
        c -> {
          Statement query = c.createStatement();
          query.setFetchSize(1000);
          return List.of(results(query, MANY), query.executeQuery("select 1").getFetchSize());
        });
    PROGRAMS.put(
        "generated keys",
        c -> {
          Statement insert = c.createStatement();
          insert.executeUpdate("insert into harmless values (3)", Statement.RETURN_GENERATED_KEYS);
          return summary(insert.getGeneratedKeys());
        });
    PROGRAMS.put(
        "a timeout",
        c -> {
          Statement query = c.createStatement();
          query.setQueryTimeout(1);
          return results(query, "insert into harmless select 3 from pg_sleep(60)");
        });
    PROGRAMS.put(
        "a rollback of a transaction whose session has ended",
        c -> {
          c.setAutoCommit(false);
          execute(c, "delete from harmless");
          sql(
              "select pg_terminate_backend(%d, 60000)",
              c.unwrap(PGConnection.class).getBackendPID());
          try {
            c.rollback();
            return "rolled back";
          } catch (SQLException e) {
            return "failed";
          }
        });
    PROGRAMS.put(
        "a prepared write after a new column",
        c -> {
          var update = c.prepareStatement("update harmless set id = id + 10 returning *");
          for (int i = 0; i < 6; i++) {
            update.execute(); // From the fifth time on, the server keeps the statement.
          }
          if (!c.getAutoCommit()) {
            c.commit();
          }
          sql("alter table harmless add added int");
          return update.executeQuery().getMetaData().getColumnCount();
        });
    PROGRAMS.put(
        "a batch with a bad value",
        c -> {
          var insert = c.prepareStatement("insert into harmless values (?::text::int)");
          for (String id : List.of("3", "4", "\0")) {
            insert.setString(1, id);
            insert.addBatch();
          }
          return insert.executeBatch().length;
        });
    PROGRAMS.put(
        "a script that sets its isolation level",
        c -> {
          c.setAutoCommit(false);
          return results(
              c.createStatement(),
              "set transaction isolation level serializable; delete from harmless");
        });
    PROGRAMS.put("a copy", c -> copy(c, "3\n4\n"));
    PROGRAMS.put("a copy that fails", c -> copy(c, "3\n1\n"));
    PROGRAMS.put(
        "a large object",
        c -> {
          var objects = c.unwrap(PGConnection.class).getLargeObjectAPI();
          long id = objects.createLO();
          try (var object = objects.open(id)) {
            object.write(new byte[100]);
          }
          var query = c.prepareStatement("select ?::oid");
          query.setLong(1, id);
          ResultSet row = query.executeQuery();
          row.next();
          row.getBlob(1).truncate(7);
          return row.getBlob(1).length();
        });
    PROGRAMS.put(
        "the driver's interfaces",
        c -> {
          Connection driver = (Connection) c.unwrap(PGConnection.class);
          return ((PGStatement) driver.createStatement()).getPrepareThreshold();
        });
  }

  @TestFactory
  Stream<DynamicTest> inAutocommit() {
    return tests(true);
  }

  @TestFactory
  Stream<DynamicTest> inATransaction() {
    return tests(false);
  }

  private static Stream<DynamicTest> tests(boolean autocommit) {
    var source = new PGSimpleDataSource();
    source.setUrl(URL);
    return PROGRAMS.entrySet().stream()
        .map(entry ->
            DynamicTest.dynamicTest(
                entry.getKey(),
                () -> {
                  List<Object> plain = observe(source, autocommit, entry.getValue());
                  String fence = name();
                  try (var lease = LOCKS.lock(fence)) {
                    assertEquals(
                        plain,
                        observe(LOCKS.guard(source), autocommit, entry.getValue()),
                        entry.getKey());
                  }
                  assertFalse(isHeld(fence));
                }));
  }

  private static List<Object> observe(DataSource source, boolean autocommit, Program program)
      throws Exception {
    sql(TABLE);
    var seen = new ArrayList<Object>();
    DataSource traced =
        ProxyDataSourceBuilder.create(source)
            .afterQuery((call, queries) ->
                queries.forEach(query -> seen.add(call.isSuccess() + " " + query.getQuery())))
            .build();
    try (Connection connection = traced.getConnection()) {
      connection.setAutoCommit(autocommit);
      seen.add(outcome(program, connection));
      seen.add(outcome(Connection::getAutoCommit, connection));
      seen.add(
          outcome(
              c -> results(c.createStatement(), "insert into harmless values (0)"), connection));
      seen.add(
          outcome(
              c -> {
                c.setAutoCommit(true);
                return "committed";
              },
              connection));
    }
    seen.add(
        sql("select count(*) || ' rows, with the sum ' || coalesce(sum(id), 0) from harmless"));
    return seen;
  }

  private static Object outcome(Program program, Connection connection) throws Exception {
    try {
      return program.run(connection);
    } catch (BatchUpdateException e) {
      return List.of(
          e.getSQLState(), Arrays.stream(e.getUpdateCounts()).filter(n -> n > 0).count());
    } catch (SQLException e) {
      return List.of(e.getClass(), e.getSQLState());
    }
  }

  private static Object results(Statement statement, String text) throws SQLException {
    var results = new ArrayList<Object>();
    for (boolean hasRows = statement.execute(text);
        hasRows || statement.getUpdateCount() >= 0;
        hasRows = statement.getMoreResults()) {
      results.add(hasRows ? summary(statement.getResultSet()) : statement.getUpdateCount());
    }
    results.add(String.valueOf(statement.getWarnings()));
    return results;
  }

  private static String summary(ResultSet rows) throws SQLException {
    long count = 0;
    long sum = 0;
    for (; rows.next(); count++) {
      sum += rows.getLong(1);
    }
    return count + " rows, with the sum " + sum;
  }

  private static int batch(Connection connection, int last) throws SQLException {
    var insert = connection.prepareStatement("insert into harmless values (?)");
    for (int id = 3; id <= 1000; id++) {
      insert.setInt(1, id == 1000 ? last : id);
      insert.addBatch();
    }
    return Arrays.stream(insert.executeBatch()).sum();
  }

  private static long copy(Connection connection, String lines) throws Exception {
    var api = connection.unwrap(PGConnection.class).getCopyAPI();
    return api.copyIn("copy harmless (id) from stdin", new StringReader(lines));
  }
}
