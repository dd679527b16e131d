package fencegate.spring;

import fencegate.Fencegate;
import java.util.List;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.Ordered;
import org.springframework.core.env.Environment;

/** Guards the primary data source, and migrates its database before any other bean can use it. */
final class PrimaryDataSource implements BeanPostProcessor, Ordered, SmartInitializingSingleton {
  private static final System.Logger LOG = System.getLogger("fencegate");
  private static final String NO_PRIMARY =
      "fencegate has no DataSource to guard: mark the one of Postgres with @Primary";

  private final ConfigurableListableBeanFactory beans;
  private final Environment settings;

  /** Null until its bean has been created. */
  private volatile DataSource pool;

  PrimaryDataSource(ConfigurableListableBeanFactory beans, Environment settings) {
    this.beans = beans;
    this.settings = settings;
  }

  /** Returns a source of connections to the same database that do not come from the pool. */
  DirectDataSource direct() {
    return new DirectDataSource(this::pool, settings);
  }

  /**
   * The guard lies below tracers and lazy proxies, so they see only the application's statements.
   */
  @Override
  public int getOrder() {
    return HIGHEST_PRECEDENCE;
  }

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    if (!(bean instanceof DataSource source) || !name.equals(primaryName())) {
      return bean;
    }
    pool = source;
    if (settings.getProperty("fencegate.migration.enabled", Boolean.class, true)) {
      StartupMigration.run(direct(), settings);
    }
    DataSource guarded = beans.getBean(Fencegate.class).guard(source);
    return BeanProxy.of(
        source,
        call -> {
          Object[] login = call.getArguments();
          if (!call.getMethod().getName().equals("getConnection")) {
            return call.proceed();
          }
          return login.length == 0
              ? guarded.getConnection()
              : guarded.getConnection((String) login[0], (String) login[1]);
        });
  }

  @Override
  public void afterSingletonsInstantiated() {
    if (primaryName() == null) {
      LOG.log(System.Logger.Level.WARNING, NO_PRIMARY);
    }
  }

  private DataSource pool() {
    if (pool == null && primaryName() != null) {
      beans.getBean(primaryName());
    }
    if (pool == null) {
      // A lock would protect nothing.
      throw new IllegalStateException(NO_PRIMARY);
    }
    return pool;
  }

  /** The only data source, the one with {@code @Primary}, or Boot's own. Otherwise null. */
  private String primaryName() {
    List<String> names = List.of(beans.getBeanNamesForType(DataSource.class, false, false));
    if (names.size() == 1) {
      return names.get(0);
    }
    Stream<String> marked =
        names.stream()
            .filter(beans::containsBeanDefinition)
            .filter(name -> beans.getBeanDefinition(name).isPrimary());
    return Stream.concat(marked, names.stream().filter("dataSource"::equals))
        .findFirst()
        .orElse(null);
  }
}
