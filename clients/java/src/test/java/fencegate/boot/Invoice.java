package fencegate.boot;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;

@Entity
public class Invoice {
  @Id int id;
  String paidBy;

  public void pay(String payer) {
    paidBy = payer;
  }
}
