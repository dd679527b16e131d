import java.sql.DriverManager;
import java.util.Properties;

class PayJdbc {
    public static void main(String[] arguments) throws Exception {
        var properties = new Properties();
        properties.setProperty("options", System.getenv("PGOPTIONS"));
        try (var connection = DriverManager.getConnection(System.getenv("DATABASE_URL"), properties);
             var statement = connection.createStatement()) {
            statement.execute("select paid from invoice where id = 7");
            statement.execute("update invoice set paid = true where id = 7");
        }
    }
}
