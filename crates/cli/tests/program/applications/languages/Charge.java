import java.sql.DriverManager;

class Charge {
    public static void main(String[] arguments) throws Exception {
        try (var connection = DriverManager.getConnection(arguments[0]);
             var statement = connection.createStatement()) {
            statement.execute("insert into charge values (7)");
        }
    }
}
