package fencegate.spring;

import fencegate.Fencegate;
import javax.sql.DataSource;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.beans.factory.SmartInitializingSingleton;

/** Fails the startup if the application's own client would lock without guarding anything. */
record OwnClients(ListableBeanFactory beans) implements SmartInitializingSingleton {
  @Override
  public void afterSingletonsInstantiated() {
    boolean isAutoConfigured = beans.getBeanNamesForType(PrimaryDataSource.class).length > 0;
    if (isAutoConfigured) {
      return;
    }
    for (String name : beans.getBeanNamesForType(Fencegate.class)) {
      if (lacksGuard(beans.getBean(name, Fencegate.class))) {
        throw new IllegalStateException(
            ("the Fencegate bean \"%s\" guards no DataSource, so its locks would not stop stale"
                    + " writes. Remove the bean, and fencegate configures itself, or use"
                    + " locks.guard(pool) as your DataSource. If this is intended, set"
                    + " fencegate.allow-unguarded=true")
                .formatted(name));
      }
    }
  }

  private boolean lacksGuard(Fencegate locks) {
    if (locks.hasGuard()) {
      return false;
    }
    // This creates the lazy data sources, which may call `guard` only now.
    boolean hasDataSource = !beans.getBeansOfType(DataSource.class).isEmpty();
    return hasDataSource && !locks.hasGuard();
  }
}
