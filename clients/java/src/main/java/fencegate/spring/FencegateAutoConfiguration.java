package fencegate.spring;

import fencegate.Fencegate;
import fencegate.shedlock.FencedLockProvider;
import java.util.ArrayList;
import java.util.List;
import javax.sql.DataSource;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnProperty;
import org.springframework.boot.jdbc.DataSourceBuilder;
import org.springframework.boot.task.SimpleAsyncTaskExecutorCustomizer;
import org.springframework.boot.task.ThreadPoolTaskExecutorCustomizer;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.env.Environment;
import org.springframework.core.task.TaskDecorator;
import org.springframework.core.task.support.CompositeTaskDecorator;
import org.springframework.jdbc.datasource.SimpleDriverDataSource;

/** Sets fencegate up in Spring Boot 3.2 and later. */
@AutoConfiguration(
    afterName = {
      "org.springframework.boot.autoconfigure.jdbc.DataSourceAutoConfiguration",
      "org.springframework.boot.jdbc.autoconfigure.DataSourceAutoConfiguration"
    })
@ConditionalOnProperty(name = "fencegate.enabled", matchIfMissing = true)
public final class FencegateAutoConfiguration {
  FencegateAutoConfiguration() {}

  /** An application with a client of its own has decided by itself what that guards. */
  @Configuration(proxyBeanMethods = false)
  @ConditionalOnClass({DataSourceBuilder.class, SimpleDriverDataSource.class})
  @ConditionalOnBean(DataSource.class)
  @ConditionalOnMissingBean(Fencegate.class)
  static class Client {
    /** Spring closes it after the jobs have ended. */
    @Bean
    static Fencegate fencegate(PrimaryDataSource primary) {
      return new Fencegate(primary.direct()).withoutShutdownHook();
    }

    @Bean
    static PrimaryDataSource fencegatePrimaryDataSource(
        ConfigurableListableBeanFactory beans, Environment settings) {
      return new PrimaryDataSource(beans, settings);
    }

    @Bean
    @ConditionalOnClass(name = "net.javacrumbs.shedlock.core.LockProvider")
    static BeanPostProcessor fencegateLockProviders(
        ObjectProvider<Fencegate> locks, Environment settings) {
      return new LockProviders(locks, settings.getProperty("fencegate.shedlock.prefix", ""));
    }
  }

  /** A bean of the type TaskDecorator would make Boot 3 drop the application's own one. */
  @Configuration(proxyBeanMethods = false)
  @ConditionalOnProperty("fencegate.async")
  static class Async {
    @Bean
    ThreadPoolTaskExecutorCustomizer fencegateThreadPool(ObjectProvider<TaskDecorator> others) {
      return executor -> executor.setTaskDecorator(withLeases(others));
    }

    @Bean
    SimpleAsyncTaskExecutorCustomizer fencegateVirtualThreads(
        ObjectProvider<TaskDecorator> others) {
      return executor -> executor.setTaskDecorator(withLeases(others));
    }

    private static TaskDecorator withLeases(ObjectProvider<TaskDecorator> others) {
      List<TaskDecorator> all = new ArrayList<>(others.orderedStream().toList());
      all.add(new LeaseTaskDecorator());
      return new CompositeTaskDecorator(all);
    }
  }

  /** Fences the locks of each provider. A class of its own, which is loaded only with ShedLock. */
  private record LockProviders(ObjectProvider<Fencegate> locks, String prefix)
      implements BeanPostProcessor {
    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
      if (!(bean instanceof LockProvider provider) || bean instanceof FencedLockProvider) {
        return bean;
      }
      var fenced = new FencedLockProvider(locks.getObject(), provider, prefix);
      return BeanProxy.of(
          bean,
          call ->
              call.getMethod().getName().equals("lock")
                      && call.getArguments().length == 1
                      && call.getArguments()[0] instanceof LockConfiguration configuration
                  ? fenced.lock(configuration)
                  : call.proceed());
    }
  }
}
