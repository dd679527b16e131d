package fencegate;

import static fencegate.Fixtures.*;
import static org.junit.jupiter.api.Assertions.*;

import com.arjuna.ats.internal.jta.transaction.arjunacore.TransactionSynchronizationRegistryImple;
import io.agroal.api.AgroalDataSource;
import io.agroal.api.configuration.supplier.AgroalDataSourceConfigurationSupplier;
import io.agroal.narayana.NarayanaTransactionIntegration;
import jakarta.transaction.TransactionManager;
import java.sql.Connection;
import java.time.Duration;
import java.util.List;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.postgresql.Driver;
import org.postgresql.xa.PGXADataSource;

/** Narayana and Agroal, as in Quarkus. They end transactions without the guarded connection. */
@SuppressWarnings("try") // A lease guards its block without being named in it.
class JtaTest {
  static {
    for (String store : List.of("", "communicationStore.", "stateStore.")) {
      System.setProperty(
          "ObjectStoreEnvironmentBean." + store + "objectStoreDir", "target/narayana");
    }
    System.setProperty("CoordinatorEnvironmentBean.transactionStatusManagerEnable", "false");
  }

  private final TransactionManager manager =
      com.arjuna.ats.jta.TransactionManager.transactionManager();
  private final String fence = name();
  private AgroalDataSource pool;
  private DataSource source;
  private String table;

  private void connect(Class<?> provider) throws Exception {
    var jta =
        new NarayanaTransactionIntegration(manager, new TransactionSynchronizationRegistryImple());
    pool =
        AgroalDataSource.from(
            new AgroalDataSourceConfigurationSupplier()
                .connectionPoolConfiguration(settings ->
                    settings
                        .maxSize(2)
                        .transactionIntegration(jta)
                        .connectionFactoryConfiguration(
                            factory -> factory.connectionProviderClass(provider).jdbcUrl(URL))));
    source = LOCKS.guard(pool);
    table = invoices();
  }

  @AfterEach
  void disconnect() throws Exception {
    if (manager.getTransaction() != null) {
      manager.rollback();
    }
    pool.close();
  }

  private void payThroughAHandle(int id) throws Exception {
    try (Connection connection = source.getConnection()) {
      pay(connection, table, id);
    }
  }

  @ParameterizedTest
  @ValueSource(classes = {Driver.class, PGXADataSource.class})
  void transactionInsideALockKeepsItsWrites(Class<?> provider) throws Exception {
    connect(provider);
    try (var lease = LOCKS.lock(fence)) {
      manager.begin();
      payThroughAHandle(1);
      payThroughAHandle(2);
      manager.commit();
    }
    assertEquals(List.of(1, 2), paid(table));
    assertFalse(isHeld(fence));
  }

  @ParameterizedTest
  @ValueSource(classes = {Driver.class, PGXADataSource.class})
  void lockInsideATransactionIsReleasedAfterIt(Class<?> provider) throws Exception {
    connect(provider);
    manager.begin();
    for (int id : List.of(1, 2)) {
      if (id == 2) {
        // The background release waits for this transaction.
        eventually(() ->
            sql("select 1 from pg_locks where locktype = 'advisory' and not granted") != null);
      }
      try (var lease =
          LOCKS
              .tryLock(fence, LockOptions.defaults().withTtl(Duration.ofMinutes(10)))
              .orElseThrow()) {
        payThroughAHandle(id);
      }
    }
    assertTrue(isHeld(fence));
    manager.commit();
    assertEquals(List.of(1, 2), paid(table));
    eventually(() -> !isHeld(fence));
  }

  @ParameterizedTest
  @ValueSource(classes = {Driver.class, PGXADataSource.class})
  void transactionOfALostLockDoesNotCommit(Class<?> provider) throws Exception {
    connect(provider);
    Lease lease = LOCKS.lock(fence);
    manager.begin();
    payThroughAHandle(1);
    steal(fence);
    assertThrows(Exception.class, manager::commit);
    assertFalse(lease.release());
    assertEquals(List.of(), paid(table));
  }

  @ParameterizedTest
  @ValueSource(classes = {Driver.class, PGXADataSource.class})
  void requiredLeaseCoversACommitWhileTheHandleIsOpen(Class<?> provider) throws Exception {
    connect(provider);
    source = STRICT_LOCKS.guard(pool);
    manager.begin();
    try (Connection handle = source.getConnection()) {
      execute(handle, "table " + table);
      assertNoLease(() -> pay(handle, table, 1));
      manager.commit();
    }
    manager.begin();
    try (var lease = STRICT_LOCKS.lock(fence)) {
      payThroughAHandle(2);
    }
    payThroughAHandle(3);
    manager.commit();
    assertEquals(List.of(2, 3), paid(table));
  }

  @Test
  void handleThatOutlastsATransactionOfXaEntersTheNextOne() throws Exception {
    connect(PGXADataSource.class);
    var driver = new PGXADataSource();
    driver.setUrl(URL);
    var xa = driver.getXAConnection();
    try (var lease = LOCKS.lock(fence);
        Connection handle = JdbcProxy.guard(LOCKS.leases, xa.getConnection())) {
      manager.begin();
      manager.getTransaction().enlistResource(xa.getXAResource());
      pay(handle, table, 1);
      manager.commit();
      steal(fence);
      manager.begin();
      manager.getTransaction().enlistResource(xa.getXAResource());
      assertThrows(LeaseLostException.class, () -> pay(handle, table, 2));
      manager.rollback();
    } finally {
      xa.close();
    }
    assertEquals(List.of(1), paid(table));
  }
}
