package fencegate.boot;

import fencegate.Fencegate;
import fencegate.shedlock.FencedLockProvider;
import javax.sql.DataSource;
import net.javacrumbs.shedlock.core.LockProvider;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.core.env.Environment;

/** The class that applications wrote before there was an auto-configuration. */
@Configuration
class Fencing {
  @Bean
  static Fencegate fencegate(Environment settings) {
    return new Fencegate(
            settings.getRequiredProperty("spring.datasource.url"),
            settings.getProperty("spring.datasource.username"),
            settings.getProperty("spring.datasource.password"))
        .withoutShutdownHook();
  }

  @Bean
  static BeanPostProcessor fenceBeans(ObjectProvider<Fencegate> locks) {
    return new BeanPostProcessor() {
      @Override
      public Object postProcessAfterInitialization(Object bean, String name) {
        if (bean instanceof DataSource pool) {
          return locks.getObject().guard(pool);
        }
        if (bean instanceof LockProvider provider) {
          return new FencedLockProvider(locks.getObject(), provider);
        }
        return bean;
      }
    };
  }
}
