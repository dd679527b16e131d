package fencegate;

import java.sql.Connection;
import java.util.ArrayList;
import java.util.List;
import java.util.function.Consumer;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * The thread's transaction of Spring, if the program uses Spring. The guard cannot see one that has
 * no connection yet, and JPA may get its connection only to flush at the commit.
 */
final class SpringTransaction implements ManagedTransaction {
  static final ManagedTransaction CURRENT = new SpringTransaction();

  private static final boolean HAS_SPRING =
      exists("org.springframework.transaction.support.TransactionSynchronization");
  private static final boolean HAS_SPRING_JDBC =
      exists("org.springframework.jdbc.datasource.ConnectionHolder");

  private SpringTransaction() {}

  @Override
  public boolean defer(Consumer<Boolean> action) {
    return isOpen() && Completion.register(action);
  }

  /** Whether Spring manages the thread's transactions now. It may have suspended some of them. */
  static boolean isManaged() {
    return HAS_SPRING && TransactionSynchronizationManager.isSynchronizationActive();
  }

  @Override
  public List<Connection> connections() {
    var connections = new ArrayList<Connection>();
    if (HAS_SPRING_JDBC && isOpen()) {
      for (Object resource : TransactionSynchronizationManager.getResourceMap().values()) {
        if (resource instanceof ConnectionHolder holder && holder.getConnectionHandle() != null) {
          connections.add(holder.getConnection());
        }
      }
    }
    return connections;
  }

  static boolean isOpen() {
    return isManaged() && TransactionSynchronizationManager.isActualTransactionActive();
  }

  private static boolean exists(String className) {
    try {
      Class.forName(className);
      return true;
    } catch (ClassNotFoundException e) {
      return false;
    }
  }

  /** A class of its own, which is loaded only with Spring. */
  private static final class Completion implements TransactionSynchronization {
    private final Consumer<Boolean> action;
    private final List<Object> laterSavepoints = new ArrayList<>();
    private boolean isPartlyUndone;

    private Completion(Consumer<Boolean> action) {
      this.action = action;
    }

    static boolean register(Consumer<Boolean> action) {
      TransactionSynchronizationManager.registerSynchronization(new Completion(action));
      return true;
    }

    /** Spring 6.2 and later call this method and the next one for nested transactions. */
    @Override
    public void savepoint(Object savepoint) {
      laterSavepoints.add(savepoint);
    }

    @Override
    public void savepointRollback(Object savepoint) {
      isPartlyUndone |= !laterSavepoints.contains(savepoint);
    }

    @Override
    public void afterCompletion(int status) {
      action.accept(status == STATUS_COMMITTED && !isPartlyUndone);
    }
  }
}
