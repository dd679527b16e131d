package fencegate.boot;

import jakarta.persistence.EntityManager;
import jakarta.persistence.PersistenceContext;
import java.util.function.Supplier;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.springframework.transaction.annotation.Transactional;

/** A job that knows nothing of fencegate. JPA writes its change when the transaction commits. */
public class Billing {
  @PersistenceContext private EntityManager entities;

  @SchedulerLock(name = "billing", lockAtMostFor = "1s")
  @Transactional
  public void bill(Supplier<String> slowWork) {
    Invoice invoice = entities.find(Invoice.class, 7);
    invoice.paidBy = slowWork.get();
  }
}
