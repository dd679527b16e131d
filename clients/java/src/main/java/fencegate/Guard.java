package fencegate;

import static org.postgresql.core.TransactionState.FAILED;
import static org.postgresql.core.TransactionState.IDLE;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import org.postgresql.core.BaseConnection;
import org.postgresql.core.TransactionState;

/**
 * Runs the statements of one connection so that none writes after its lease was lost. There are
 * three ways:
 *
 * <ul>
 *   <li>In a transaction, {@code enter} comes before the first statement that is not {@code set} or
 *       the like. It comes again after whatever may have undone it, at the latest before the
 *       commit.
 *   <li>In autocommit, {@code enter} and the statement share a transaction.
 *   <li>A statement that spans transactions runs while the session holds the token's lock.
 * </ul>
 *
 * <p>The driver says whether a transaction is open. Like its connection, a guard is used by one
 * thread at a time.
 */
final class Guard {
  /**
   * Not {@code select fencegate.enter(...)}, which the server takes for a call that guards nothing.
   */
  static final String ENTER = "select true where fencegate.enter(?, ?)";

  /** It raises no error, which would abort the transaction: after a restart, a renewal helps. */
  private static final String TRY_ENTER = "select fencegate.try_enter(?, ?)";

  private static final String ENTER_SESSION = "select fencegate.enter_session(?, ?)";
  private static final String LEAVE_SESSION = "select fencegate.leave_session(?, ?)";

  /** "Cannot run inside a transaction block", and "invalid transaction termination". */
  private static final String[] NEEDS_OWN_TRANSACTIONS = {"25001", "2D000"};

  /** The guards of the connections that each thread has borrowed. */
  private static final ThreadLocal<Set<Guard>> BORROWED =
      ThreadLocal.withInitial(
          () -> Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>())));

  private static final AtomicBoolean HAS_WARNED = new AtomicBoolean();

  /** A call of the driver. */
  @FunctionalInterface
  interface Call {
    Object run() throws SQLException;
  }

  private final Fencegate client;
  private final Connection connection;
  private final Set<Guard> siblings = BORROWED.get();
  private BaseConnection driver;

  /** The leases of the transaction. They stay until it ends, also if their blocks end earlier. */
  private final Set<Lease> leases = new LinkedHashSet<>();

  /** The fences that the transaction has entered for certain. */
  private final Set<Fence> entered = new HashSet<>();

  /** The fences whose locks the session holds. */
  private final List<Fence> session = new ArrayList<>();

  /** Why the transaction cannot commit. */
  private LeaseLostException refusal;

  /** Whether the program has ended a transaction, and has not shown that it wants another one. */
  private boolean isBetweenTransactions;

  private volatile Thread user = Thread.currentThread();

  Guard(Fencegate client, Connection connection) {
    this.client = client;
    this.connection = connection;
    siblings.add(this);
  }

  /** Adds a new lease to the thread's open transactions: JPA writes only when they commit. */
  static void joinOpenTransactions(Lease lease) {
    for (Guard guard : ofThread(lease.client)) {
      try {
        if (!guard.connection.getAutoCommit() && !guard.isBetweenTransactions) {
          guard.join(lease);
        }
      } catch (SQLException e) {
        Errors.LOG.log(System.Logger.Level.DEBUG, "a closed connection has no transaction", e);
      }
    }
  }

  /** The leases of the thread, and those that its open transactions keep. */
  static List<Lease> leasesOfThread(Fencegate client) {
    var leases = new ArrayList<>(Context.leases(client));
    ofThread(client).forEach(guard -> leases.addAll(guard.leases));
    return leases;
  }

  private static List<Guard> ofThread(Fencegate client) {
    var guards = new ArrayList<>(BORROWED.get());
    guards.removeIf(guard -> guard.client != client || guard.user != Thread.currentThread());
    return guards;
  }

  boolean isActive() {
    return !leases.isEmpty() || !Context.leases(client).isEmpty();
  }

  /** Whether the next statement would commit by itself. */
  boolean isAutocommit() throws SQLException {
    return state() == IDLE && !isClosed() && driver().getAutoCommit();
  }

  /**
   * Runs a call that sends these texts to the server.
   *
   * @param isRepeatable whether the call does the same a second time, which a batch does not
   */
  Object execute(List<String> texts, boolean isRepeatable, Call call) throws SQLException {
    user = Thread.currentThread();
    isBetweenTransactions = false;
    if (!isActive()) {
      return call.run();
    }
    try {
      return explaining(() -> guard(Commands.of(texts, driver()), isRepeatable, call));
    } finally {
      settle();
    }
  }

  private Object guard(Commands commands, boolean isRepeatable, Call call) throws SQLException {
    Context.leases(client).forEach(this::join);
    try {
      if (commands.isControl()) {
        return call.run();
      }
      if (state() == FAILED && commands.words().size() == 1) {
        // The server refuses every command but one that ends the transaction.
        return commands.commits() ? checkedCommit(call) : call.run();
      }
      boolean isInTransaction = !isAutocommit();
      if (commands.maySpanTransactions(isInTransaction)) {
        if (enterSession()) {
          return call.run();
        }
        if (commands.words().size() > 1) {
          warnOfPooler();
        }
      }
      if (isInTransaction) {
        enter("");
        return call.run();
      }
      return inOwnTransaction(commands, isRepeatable, call);
    } finally {
      if (commands.mayUndoEnter()) {
        entered.clear();
      }
    }
  }

  private Object inOwnTransaction(Commands commands, boolean isRepeatable, Call call)
      throws SQLException {
    begin();
    Object result;
    try {
      result = call.run();
    } catch (SQLException | RuntimeException | Error e) {
      boolean isUndone = !commands.commits();
      if (!commands.begins() || isUndone && Errors.hasState(e, NEEDS_OWN_TRANSACTIONS)) {
        abort(e);
      }
      if (!isRepeatable || !isUndone || !Errors.hasState(e, NEEDS_OWN_TRANSACTIONS)) {
        throw e;
      }
      if (!enterSession()) {
        warnOfPooler();
      }
      return call.run();
    }
    // A script with its own `begin` leaves the transaction to the program.
    if (!commands.begins() && state() != IDLE) {
      driver().execSQLUpdate("commit");
    }
    return result;
  }

  /**
   * Prepares for a COPY, whose data follow in later calls. Returns whether it has begun a
   * transaction for it. The caller passes that to {@link #endCopy}.
   */
  boolean beginCopy() throws SQLException {
    Context.leases(client).forEach(this::join);
    boolean isAutocommit = isAutocommit();
    try {
      if (isAutocommit) {
        begin();
      } else {
        enter("");
      }
      return isAutocommit;
    } finally {
      settle();
    }
  }

  void endCopy(boolean hasOwnTransaction) throws SQLException {
    try {
      if (hasOwnTransaction && !isClosed()) {
        driver().execSQLUpdate(state() == FAILED ? "rollback" : "commit");
      }
    } finally {
      settle();
    }
  }

  /** Runs a call that commits the open transaction. */
  Object commit(Call call) throws SQLException {
    try {
      if (!isActive()) {
        return call.run();
      }
      Context.leases(client).forEach(this::join);
      return explaining(() -> checkedCommit(call));
    } finally {
      endTransaction();
    }
  }

  private Object checkedCommit(Call call) throws SQLException {
    try {
      // The driver reports success for the commit of a transaction that has failed.
      if (refusal != null && (state() == FAILED || isClosed())) {
        throw new LeaseLostException(
            refusal.name(), refusal.getMessage(), refusal.isRenewable(), refusal);
      }
      if (state() == TransactionState.OPEN) {
        enter("");
      }
    } catch (SQLException | RuntimeException e) {
      abort(e);
      throw e;
    }
    return call.run();
  }

  /** Runs a call that rolls the open transaction back. */
  Object rollback(Call call) throws SQLException {
    try {
      return cleanUp(call);
    } finally {
      endTransaction();
    }
  }

  /** Runs a call that rolls back to a savepoint, which may be older than {@code enter}. */
  Object rollbackToSavepoint(Call call) throws SQLException {
    entered.clear();
    return cleanUp(call);
  }

  Object setAutoCommit(boolean isOn, Call call) throws SQLException {
    if (isOn == connection.getAutoCommit()) {
      return call.run();
    }
    if (isOn) {
      return commit(call);
    }
    isBetweenTransactions = false;
    return call.run();
  }

  Object close(Call call) throws SQLException {
    siblings.remove(this);
    try {
      // Some pools commit what is open, or pass it on to the next borrower.
      if (!leases.isEmpty()) {
        abort(null);
        leaveSession();
      }
      return call.run();
    } finally {
      forgetTransaction();
    }
  }

  /**
   * A successor disconnects a stale transaction. That must not hide the refusal from the caller.
   */
  private Object cleanUp(Call call) throws SQLException {
    try {
      return call.run();
    } catch (SQLException e) {
      if (leases.isEmpty() || !isClosed()) {
        throw e;
      }
      return null;
    }
  }

  /** Turns a broken connection into LeaseLostException if a successor may have broken it. */
  Object explaining(Call call) throws SQLException {
    try {
      return call.run();
    } catch (SQLException e) {
      if (Errors.isDisconnection(e) || isClosed()) {
        try {
          leases.forEach(Lease::verify);
        } catch (LeaseLostException lost) {
          if (!lost.isRenewable()) {
            lost.addSuppressed(e);
            refusal = lost;
            throw lost;
          }
        } catch (FencegateException unknown) {
          e.addSuppressed(unknown);
        }
      }
      throw e;
    }
  }

  private void join(Lease lease) {
    if (leases.add(lease)) {
      lease.addTransaction(this);
    }
  }

  /** Begins a transaction as text, so the program still sees its connection in autocommit. */
  private void begin() throws SQLException {
    try {
      enter("begin;");
    } catch (SQLException | RuntimeException e) {
      abort(e);
      throw e;
    }
  }

  /** Enters the fences of all leases. The prefix shares the round trip of the first one. */
  private void enter(String prefix) throws SQLException {
    if (state() == IDLE) {
      entered.clear();
    }
    for (Lease lease : leases) {
      for (Fence fence : lease.fences()) {
        if (!entered.contains(fence)) {
          if (!ask((state() == IDLE ? prefix : "") + TRY_ENTER, fence)) {
            lease.renewAfterRestart();
            demand(ENTER, lease, fence);
          }
          entered.add(fence);
        }
      }
    }
    refusal = null;
  }

  /** Returns false behind a pooler, where the next transaction may have another session. */
  private boolean enterSession() throws SQLException {
    return (Boolean)
        withoutBegin(
            () -> {
              if (Database.isBehindPooler(driver())) {
                return false;
              }
              for (Lease lease : leases) {
                for (Fence fence : lease.fences()) {
                  if (!session.contains(fence)) {
                    if (!ask(TRY_ENTER, fence)) {
                      lease.renewAfterRestart();
                    }
                    demand(ENTER_SESSION, lease, fence);
                    session.add(fence);
                  }
                }
              }
              return true;
            });
  }

  private void leaveSession() throws SQLException {
    try {
      for (Fence fence : session) {
        withoutBegin(() -> ask(LEAVE_SESSION, fence));
      }
    } catch (SQLException e) {
      // The connection's next user must not inherit a token.
      driver().close();
    } finally {
      session.clear();
    }
  }

  /** Keeps the driver from beginning a transaction for the call. */
  private Object withoutBegin(Call call) throws SQLException {
    if (state() != IDLE || driver().getAutoCommit()) {
      return call.run();
    }
    driver().setAutoCommit(true);
    try {
      return call.run();
    } finally {
      if (!isClosed()) {
        driver().setAutoCommit(false);
      }
    }
  }

  private void demand(String sql, Lease lease, Fence fence) throws SQLException {
    try {
      ask(sql, fence);
    } catch (SQLException e) {
      if (!Errors.hasState(e, Errors.STALE, Errors.NOT_RENEWED)) {
        throw e;
      }
      refusal = lease.refusal(fence, e);
      throw refusal;
    }
  }

  /** Uses the pool's connection, so that the pool learns when it breaks. */
  private boolean ask(String sql, Fence fence) throws SQLException {
    try (PreparedStatement statement = connection.prepareStatement(sql)) {
      statement.setString(1, fence.name());
      statement.setString(2, fence.token());
      if (!statement.execute()) {
        statement.getMoreResults();
      }
      ResultSet row = statement.getResultSet();
      return row.next() && row.getBoolean(1);
    }
  }

  /** Rolls back. If that fails, it closes the connection, which has the same effect. */
  private void abort(Throwable cause) throws SQLException {
    try {
      if (!isClosed() && state() != IDLE) {
        driver().execSQLUpdate("rollback");
      }
    } catch (SQLException e) {
      if (cause != null) {
        cause.addSuppressed(e);
      }
      driver().close();
    }
  }

  /** Lets go of the leases if a statement has left no transaction open. */
  private void settle() throws SQLException {
    if (!leases.isEmpty() && !isClosed() && state() == IDLE) {
      endTransaction();
    }
  }

  private void endTransaction() throws SQLException {
    isBetweenTransactions = true;
    if (!leases.isEmpty() && (isClosed() || state() == IDLE)) {
      leaveSession();
      forgetTransaction();
    }
  }

  private void forgetTransaction() {
    List<Lease> ended = List.copyOf(leases);
    leases.clear();
    entered.clear();
    refusal = null;
    ended.forEach(lease -> lease.removeTransaction(this));
  }

  private boolean isClosed() throws SQLException {
    return connection.isClosed() || driver().isClosed();
  }

  private TransactionState state() throws SQLException {
    return driver().getTransactionState();
  }

  private BaseConnection driver() throws SQLException {
    if (driver == null) {
      driver = connection.unwrap(BaseConnection.class);
    }
    return driver;
  }

  private void warnOfPooler() {
    if (!HAS_WARNED.getAndSet(true)) {
      Errors.LOG.log(
          System.Logger.Level.WARNING,
          "a statement under "
              + leases
              + " spans transactions, and its token was checked only at the start: connect without a"
              + " pooler, or protect its tables");
    }
  }
}
