package fencegate;

import static fencegate.Fixtures.execute;
import static fencegate.Fixtures.sql;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.fail;

import com.zaxxer.hikari.HikariDataSource;
import java.io.StringReader;
import java.io.StringWriter;
import java.nio.charset.StandardCharsets;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import javax.sql.DataSource;
import org.jooq.SQLDialect;
import org.jooq.impl.DSL;
import org.postgresql.PGConnection;
import org.postgresql.copy.CopyManager;
import org.postgresql.copy.PGCopyOutputStream;
import org.postgresql.core.BaseConnection;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;

/** The ways in which programs write. Each one marks an invoice as paid. */
final class Ways {
  static final String FIXTURES =
      """
      create or replace function pay(name text, id int) returns int language plpgsql as $$
      begin execute format('update %%I set paid = true where id = %%s', name, id); return id; end $$;
      create or replace procedure pay_now(name text, id int) language plpgsql as $$
      begin perform pay(name, id); end $$;
      create or replace procedure pay_later(name text, id int) language plpgsql as $$
      begin commit; perform pay(name, id); commit; end $$;
      create table if not exists deferred (n int unique deferrable initially deferred);
      create table if not exists inbox (name text, id int);
      create or replace function pay_inbox() returns trigger language plpgsql as $$
      begin perform pay(new.name, new.id); return null; end $$;
      create or replace trigger pay before insert on inbox for each row execute function pay_inbox()\
      """;

  /**
   * The invoice to pay.
   *
   * @param midway called by a way of {@link #AFTER_AN_ENDING} before its write
   */
  record Row(String table, int id, Callable<?> midway, Fencegate locks) {
    Row(String table, int id) {
      this(table, id, Fixtures.LOCKS);
    }

    Row(String table, int id, Fencegate locks) {
      this(table, id, () -> null, locks);
    }

    String update() {
      return "update %s set paid = true where id = %d".formatted(table, id);
    }

    String arguments() {
      return "('%s', %d)".formatted(table, id);
    }

    String line() {
      return table + "\t" + id + "\n";
    }
  }

  interface Way<T> {
    void write(T database, Row row) throws Exception;
  }

  /** Those that stay in one transaction, or begin each one by a call of their own. */
  static final Map<String, Way<DataSource>> WAYS = new LinkedHashMap<>();

  /** They write after a commit or a rollback, so behind a pooler they are rejected. */
  static final Map<String, Way<DataSource>> ACROSS_TRANSACTIONS = new LinkedHashMap<>();

  /** They write after a step that has given up the token's lock. */
  static final Map<String, Way<DataSource>> AFTER_AN_ENDING = new LinkedHashMap<>();

  /** They change something other than rows. An operator pays the invoice if they have. */
  static final Map<String, Way<DataSource>> OTHER_OBJECTS = new LinkedHashMap<>();

  private static final String COPY = "copy inbox from stdin";

  private Ways() {}

  static {
    statements();
    leadsBackToTheConnection();
    copies();
    transactions();
    endings();
    acrossTransactions();
    otherObjects();
    settings();
    libraries();
  }

  private static void statements() {
    both("execute", (c, row) -> execute(c, row.update()));
    both("executeLargeUpdate", (c, row) -> c.createStatement().executeLargeUpdate(row.update()));
    both(
        "a prepared statement, often",
        (c, row) -> {
          var update = c.prepareStatement("update " + row.table + " set paid = true where id = ?");
          update.setInt(1, row.id);
          for (int i = 0; i < 7; i++) {
            update.executeUpdate();
          }
        });
    both(
        "generated keys",
        (c, row) -> c.prepareStatement(row.update(), Statement.RETURN_GENERATED_KEYS).execute());
    both(
        "a batch of texts",
        (c, row) -> {
          Statement batch = c.createStatement();
          batch.addBatch("set work_mem = '4MB'");
          batch.addBatch(row.update());
          batch.executeBatch();
        });
    both(
        "a prepared batch",
        (c, row) -> {
          var batch = c.prepareStatement(row.update());
          batch.addBatch();
          batch.addBatch();
          batch.executeLargeBatch();
        });
    both("a function in a query", (c, row) -> execute(c, "select pay" + row.arguments()));
    both(
        "an escaped call",
        (c, row) -> c.prepareCall("{call pay" + row.arguments() + "}").execute());
    both("a procedure", (c, row) -> execute(c, "call pay_now" + row.arguments()));
    both("a do block", (c, row) -> execute(c, "do $$ begin null; " + row.update() + "; end $$"));
    both("with", (c, row) -> execute(c, "with w as (" + row.update() + ") select 1"));
    both("explain analyze", (c, row) -> execute(c, "explain analyze " + row.update()));
    both("after set", (c, row) -> execute(c, "set work_mem = '4MB'; " + row.update()));
    both("after comments", (c, row) -> execute(c, "/* /* */ set */ -- show\n" + row.update()));
    both(
        "rows that are fetched one by one",
        (c, row) -> {
          Statement query = c.createStatement();
          query.setFetchSize(1);
          ResultSet rows =
              query.executeQuery(
                  "select case n when 3 then pay%s end from generate_series(1, 3) n"
                      .formatted(row.arguments()));
          while (rows.next()) {
            rows.getInt(1);
          }
        });
    both(
        "an updatable result set",
        (c, row) -> {
          var query = c.createStatement(ResultSet.TYPE_FORWARD_ONLY, ResultSet.CONCUR_UPDATABLE);
          String select = "select id, paid from %s where id = %d".formatted(row.table, row.id);
          ResultSet rows = withoutLeases(() -> query.executeQuery(select));
          rows.next();
          rows.updateBoolean("paid", true);
          rows.updateRow();
        });
  }

  private static void leadsBackToTheConnection() {
    both("getConnection", (c, row) -> execute(c.createStatement().getConnection(), row.update()));
    both("metadata", (c, row) -> execute(c.getMetaData().getConnection(), row.update()));
    both(
        "getStatement",
        (c, row) -> {
          ResultSet rows = withoutLeases(() -> c.createStatement().executeQuery("select 1"));
          rows.getStatement().execute(row.update());
        });
    transaction(
        "a cursor that a function has returned",
        (c, row) -> {
          String name = Fixtures.name();
          withoutLeases(() ->
              c.createStatement().execute("declare " + name + " cursor with hold for select 1"));
          ResultSet cursor =
              withoutLeases(() -> {
                ResultSet rows =
                    c.createStatement().executeQuery("select '" + name + "'::refcursor");
                rows.next();
                return (ResultSet) rows.getObject(1);
              });
          execute(cursor.getStatement().getConnection(), row.update());
        });
    both("unwrap", (c, row) -> execute(c.unwrap(Connection.class), row.update()));
    both("unwrap to the driver", (c, row) -> execute(c.unwrap(BaseConnection.class), row.update()));
  }

  private static void copies() {
    both("copy", (c, row) -> copyApi(c).copyIn(COPY, new StringReader(row.line())));
    both(
        "copy with a manager of its own",
        (c, row) ->
            new CopyManager(c.unwrap(BaseConnection.class))
                .copyIn(COPY, new StringReader(row.line())));
    both(
        "copy as a stream",
        (c, row) -> {
          try (var stream = new PGCopyOutputStream(c.unwrap(PGConnection.class), COPY)) {
            stream.write(row.line().getBytes(StandardCharsets.UTF_8));
          }
        });
    both(
        "copy out of an update",
        (c, row) ->
            copyApi(c)
                .copyOut("copy (" + row.update() + " returning id) to stdout", new StringWriter()));
  }

  private static void transactions() {
    autocommit("begin as text", (c, row) -> executeEach(c, "begin", row.update(), "commit"));
    autocommit(
        "an isolation level as text",
        (c, row) ->
            executeEach(
                c, "begin", "set transaction isolation level serializable", row.update(), "end"));
    autocommit(
        "a script with begin and commit",
        (c, row) -> execute(c, "begin; " + row.update() + "; commit"));
    autocommit(
        "a script that leaves its transaction open",
        (c, row) -> executeEach(c, "begin; " + row.update(), "commit"));
    autocommit(
        "a commit by setAutoCommit",
        (c, row) -> {
          c.setAutoCommit(false);
          execute(c, row.update());
          c.setAutoCommit(true);
        });
    transaction("commit and chain", (c, row) -> executeEach(c, "commit and chain", row.update()));
    transaction(
        "a failure that is caught",
        (c, row) -> {
          execute(c, "savepoint a");
          try {
            execute(c, "select 1 / 0");
          } catch (SQLException e) {
            executeEach(c, "rollback to a", row.update());
          }
        });
  }

  private static void endings() {
    for (String text : List.of("commit", "rollback", "commit and chain", "rollback and chain")) {
      after(text, (c, row) -> executeEach(c, "select 1", text));
    }
    after(
        "a failed commit",
        (c, row) -> {
          execute(c, "insert into deferred values (1), (1)");
          try {
            c.commit();
            fail("the commit has succeeded");
          } catch (SQLException e) {
            assertEquals("23505", e.getSQLState());
          }
        });
    after(
        "a rollback to a savepoint",
        (c, row) -> {
          Savepoint savepoint = c.setSavepoint();
          execute(c, "select 1");
          c.rollback(savepoint);
        });
  }

  private static void otherObjects() {
    String exists = "to_regclass('%1$s_made') is not null";
    changing("select into", "select 1", "select 1 into %s_made", exists);
    changing(
        "an index",
        "create table %s (n int)",
        "create index concurrently %s_made on %1$s (n)",
        exists);
    changing(
        "refresh",
        "create materialized view %s as select 1 with no data",
        "refresh materialized view %s",
        "(select relispopulated from pg_class where relname = '%s')");
    changing(
        "a large object",
        "create table %s as select lo_from_bytea(0, 'old') id",
        "select lo_put(id, 0, 'new') from %s",
        "(select lo_get(id) = 'new' from %s)");
  }

  private static void settings() {
    WAYS.put(
        "a busy pool",
        (source, row) -> {
          var pool = source.unwrap(HikariDataSource.class);
          List<Connection> all =
              withoutLeases(() -> List.of(source.getConnection(), source.getConnection()));
          var others =
              Fixtures.inThread(() -> {
                Fixtures.eventually(
                    () -> pool.getHikariPoolMXBean().getThreadsAwaitingConnection() > 0);
                for (Connection connection : all) {
                  execute(connection, "select 1");
                  connection.close();
                }
                return null;
              });
          try {
            new JdbcTemplate(source).update(row.update());
          } finally {
            others.get();
          }
        });
    both(
        "a type map",
        (c, row) -> {
          c.setTypeMap(Map.of("bool", Void.class, "int4", Void.class, "text", Void.class));
          try {
            execute(c, row.update());
          } finally {
            c.setTypeMap(Map.of());
          }
        });
  }

  private static void acrossTransactions() {
    across("a procedure that commits", (c, row) -> execute(c, "call pay_later" + row.arguments()));
    across(
        "a do block that commits",
        (c, row) -> execute(c, "do $$ begin commit; " + row.update() + "; end $$"));
    across("a script that commits first", (c, row) -> execute(c, "commit; " + row.update()));
    across(
        "a script that rolls back first",
        (c, row) -> {
          c.setAutoCommit(false);
          execute(c, "rollback; " + row.update());
          c.commit();
        });
    autocommit("after vacuum", (c, row) -> executeEach(c, "vacuum " + row.table, row.update()));
  }

  private static void libraries() {
    WAYS.put("JdbcTemplate", (source, row) -> new JdbcTemplate(source).update(row.update()));
    WAYS.put("jOOQ", (source, row) -> DSL.using(source, SQLDialect.POSTGRES).execute(row.update()));
    WAYS.put(
        "a transaction of jOOQ",
        (source, row) ->
            DSL.using(source, SQLDialect.POSTGRES).transaction(t -> t.dsl().execute(row.update())));
    WAYS.put(
        "a second guard around Spring's proxy",
        (source, row) -> {
          DataSource aware = row.locks.guard(new TransactionAwareDataSourceProxy(source));
          new TransactionTemplate(new DataSourceTransactionManager(source))
              .executeWithoutResult(
                  status -> DSL.using(aware, SQLDialect.POSTGRES).execute(row.update()));
        });
    spring("REQUIRED", TransactionDefinition.PROPAGATION_REQUIRED);
    spring("NESTED", TransactionDefinition.PROPAGATION_NESTED);
    spring("REQUIRES_NEW", TransactionDefinition.PROPAGATION_REQUIRES_NEW);
  }

  private static void spring(String name, int propagation) {
    WAYS.put(
        "Spring's " + name,
        (source, row) -> {
          var manager = new DataSourceTransactionManager(source);
          var outer = new TransactionTemplate(manager);
          var inner = new TransactionTemplate(manager);
          inner.setPropagationBehavior(propagation);
          outer.executeWithoutResult(status ->
              inner.executeWithoutResult(same -> new JdbcTemplate(source).update(row.update())));
        });
  }

  private static void both(String name, Way<Connection> way) {
    autocommit(name, way);
    transaction(name, way);
  }

  private static void autocommit(String name, Way<Connection> way) {
    WAYS.put(name, connected(way));
  }

  private static void transaction(String name, Way<Connection> way) {
    autocommit(
        name + ", in a transaction",
        (c, row) -> {
          c.setAutoCommit(false);
          way.write(c, row);
          c.commit();
        });
  }

  private static void after(String name, Way<Connection> ending) {
    AFTER_AN_ENDING.put(
        "after " + name,
        connected((c, row) -> {
          c.setAutoCommit(false);
          ending.write(c, row);
          row.midway.call();
          execute(c, row.update());
          c.commit();
        }));
  }

  /** Each text gets a new name for its objects. */
  private static void changing(String name, String setup, String change, String hasChanged) {
    OTHER_OBJECTS.put(
        name,
        connected((c, row) -> {
          String object = Fixtures.name();
          sql(setup, object);
          try {
            execute(c, change.formatted(object));
          } finally {
            sql(row.update() + " and " + hasChanged, object);
          }
        }));
  }

  private static void across(String name, Way<Connection> way) {
    ACROSS_TRANSACTIONS.put(name, connected(way));
  }

  private static Way<DataSource> connected(Way<Connection> way) {
    return (source, row) -> {
      try (Connection connection = source.getConnection()) {
        try {
          way.write(connection, row);
        } catch (SQLException e) {
          // A pool knows nothing of a transaction that began as text.
          execute(connection, "rollback");
          throw e;
        }
      }
    };
  }

  private static void executeEach(Connection connection, String... texts) throws Exception {
    for (String text : texts) {
      execute(connection, text);
    }
  }

  private static CopyManager copyApi(Connection connection) throws Exception {
    return connection.unwrap(PGConnection.class).getCopyAPI();
  }

  /** Gets a result set that is older than the lock. */
  private static <T> T withoutLeases(Callable<T> query) throws Exception {
    return Fixtures.inThread(query).get();
  }
}
