package fencegate.spring;

import java.lang.reflect.Modifier;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.framework.ProxyFactory;

/**
 * Proxies that keep the class of their bean, so the application can still inject it by that class.
 */
final class BeanProxy {
  private BeanProxy() {}

  static Object of(Object bean, MethodInterceptor interceptor) {
    var factory = new ProxyFactory(bean);
    factory.setProxyTargetClass(!Modifier.isFinal(bean.getClass().getModifiers()));
    factory.addAdvice(interceptor);
    return factory.getProxy();
  }
}
