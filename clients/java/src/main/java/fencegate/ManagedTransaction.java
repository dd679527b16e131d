package fencegate;

import java.sql.Connection;
import java.util.List;
import java.util.function.Consumer;

/** What a lease needs of the transaction that a framework manages for the calling thread. */
interface ManagedTransaction {
  /**
   * Runs the action after the end of the open transaction. Returns false if there is none.
   *
   * @param action is told whether the transaction has committed all that it had done until now
   */
  boolean defer(Consumer<Boolean> action);

  /** The JDBC connections of the open transaction: one for each data source that it uses. */
  List<Connection> connections();
}
