package fencegate;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.CallableStatement;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import org.postgresql.copy.CopyIn;
import org.postgresql.copy.CopyManager;
import org.postgresql.copy.CopyOperation;
import org.postgresql.copy.CopyOut;
import org.postgresql.core.BaseConnection;
import org.postgresql.core.QueryExecutor;

/**
 * The proxy of a connection, and of each object that leads back to it. It calls the {@link Guard}.
 */
final class Interceptor implements InvocationHandler {
  private static final Set<Class<?>> PROXIED =
      Set.of(
          Statement.class,
          PreparedStatement.class,
          CallableStatement.class,
          ResultSet.class,
          DatabaseMetaData.class,
          QueryExecutor.class);

  /** Stands for a text that the guard cannot see. It gets the most careful treatment. */
  private static final List<String> UNKNOWN_TEXT = List.of("commit", "unknown");

  private final Guard guard;
  private final Object target;
  private final Interceptor parent;
  private final Object proxy;

  /** The text of a prepared statement. */
  private final String text;

  private final List<String> batch = new ArrayList<>();

  private Interceptor(Guard guard, Object target, Class<?> type, Interceptor parent, String text) {
    this.guard = guard;
    this.target = target;
    this.parent = parent;
    this.text = text;
    this.proxy = proxy(type, this);
  }

  static Connection guard(Fencegate client, Connection connection) {
    var guard = new Guard(client, connection);
    return (Connection) new Interceptor(guard, connection, Connection.class, null, null).proxy;
  }

  @Override
  public Object invoke(Object self, Method method, Object[] arguments) throws SQLException {
    Object first = arguments == null ? null : arguments[0];
    Guard.Call call = () -> call(target, method, arguments);
    String name = method.getName();
    Object result =
        switch (name) {
          case "equals" -> self == first;
          case "hashCode" -> System.identityHashCode(self);
          case "unwrap" -> unwrap((Class<?>) first, call);
          case "commit" -> guard.commit(call);
          case "rollback" -> first == null ? guard.rollback(call) : guard.rollbackToSavepoint(call);
          case "setAutoCommit" -> guard.setAutoCommit((Boolean) first, call);
          case "close" -> target instanceof Connection ? guard.close(call) : call.run();
          case "addBatch" -> addBatch(first, call);
          case "clearBatch" -> clearBatch(call);
          case "executeBatch", "executeLargeBatch" -> executeBatch(call);
          case "insertRow", "updateRow", "deleteRow" ->
              guard.execute(List.of("update"), false, call);
          case "getCopyAPI" -> new CopyManager(root().unwrap(BaseConnection.class));
          case "startCopy" -> guard.isActive() ? startCopy(call) : call.run();
          default -> name.startsWith("exec") ? execute(first, call) : call.run();
        };
    Class<?> type = method.getReturnType();
    if (result == null || type != Connection.class && !PROXIED.contains(type)) {
      return result;
    }
    if (type == Connection.class) {
      return root();
    }
    if (parent != null && result == parent.target && type.isInstance(parent.proxy)) {
      return parent.proxy;
    }
    String prepared = name.startsWith("prepare") ? (String) first : null;
    return new Interceptor(guard, result, type, this, prepared).proxy;
  }

  private Object execute(Object argument, Guard.Call call) throws SQLException {
    String sql = argument instanceof String given ? given : text;
    List<String> texts = sql == null ? UNKNOWN_TEXT : List.of(sql);
    if (!(target instanceof Statement statement && guard.isActive() && guard.isAutocommit())) {
      return guard.execute(texts, true, call);
    }
    // The guard's commit would close a cursor. In autocommit, the driver uses none either.
    int fetchSize = statement.getFetchSize();
    statement.setFetchSize(0);
    try {
      return guard.execute(texts, true, call);
    } finally {
      if (!statement.isClosed()) {
        statement.setFetchSize(fetchSize);
      }
    }
  }

  private Object addBatch(Object argument, Guard.Call call) throws SQLException {
    call.run();
    if (argument instanceof String sql) {
      batch.add(sql);
    }
    return null;
  }

  private Object clearBatch(Guard.Call call) throws SQLException {
    batch.clear();
    return call.run();
  }

  private Object executeBatch(Guard.Call call) throws SQLException {
    List<String> texts = text == null ? List.copyOf(batch) : List.of(text);
    try {
      return guard.execute(texts, false, call);
    } catch (SQLException | RuntimeException e) {
      // As after any other failure, the next batch does not have these commands.
      try {
        ((Statement) target).clearBatch();
      } catch (SQLException closed) {
        e.addSuppressed(closed);
      }
      throw e;
    } finally {
      batch.clear();
    }
  }

  private Object unwrap(Class<?> type, Guard.Call call) throws SQLException {
    if (type.isInstance(proxy)) {
      return proxy;
    }
    if (type.isInterface()) {
      return new Interceptor(guard, call.run(), type, this, text).proxy;
    }
    if (guard.isActive()) {
      throw new SQLException(
          "fencegate cannot guard the class "
              + type.getName()
              + ": unwrap to an interface, such as PGConnection or BaseConnection");
    }
    return call.run();
  }

  /** Guards a COPY from its start to the call after which it is not active any more. */
  private Object startCopy(Guard.Call start) throws SQLException {
    boolean hasOwnTransaction = (Boolean) guard.explaining(guard::beginCopy);
    CopyOperation copy = null;
    try {
      copy = (CopyOperation) guard.explaining(start);
    } finally {
      if (copy == null) {
        guard.endCopy(hasOwnTransaction);
      }
    }
    CopyOperation operation = copy;
    return copy == null
        ? null
        : proxy(
            copy instanceof CopyIn ? CopyIn.class : CopyOut.class,
            (self, method, arguments) -> {
              boolean wasActive = operation.isActive();
              try {
                return guard.explaining(() -> call(operation, method, arguments));
              } finally {
                if (wasActive && !operation.isActive()) {
                  guard.endCopy(hasOwnTransaction);
                }
              }
            });
  }

  private Connection root() {
    return parent == null ? (Connection) proxy : parent.root();
  }

  private static Object proxy(Class<?> type, InvocationHandler handler) {
    return Proxy.newProxyInstance(type.getClassLoader(), new Class<?>[] {type}, handler);
  }

  private static Object call(Object target, Method method, Object[] arguments) throws SQLException {
    try {
      return method.invoke(target, arguments);
    } catch (InvocationTargetException e) {
      if (e.getCause() instanceof SQLException cause) {
        throw cause;
      }
      if (e.getCause() instanceof Error cause) {
        throw cause;
      }
      throw e.getCause() instanceof RuntimeException cause
          ? cause
          : new IllegalStateException(e.getCause());
    } catch (IllegalAccessException e) {
      throw new IllegalStateException(e);
    }
  }
}
