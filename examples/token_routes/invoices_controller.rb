# A Rails controller that writes under its caller's token: see docs/guide/passing-a-token.md.
class InvoicesController < ActionController::API
  REFUSALS = { "ZF001" => 412, "ZF002" => 409, "ZF004" => 400 }.freeze
  around_action :enter_fence

  def pay
    Invoice.find(params[:id]).update!(paid: true)
    head :no_content
  end

  private

  def enter_fence
    Invoice.transaction do
      token = request.headers["Fencing-Token"]
      # Not select_value or select_all: the query cache can answer a repeated call without asking Postgres,
      # which leaves the transaction unfenced.
      Invoice.connection.exec_query("select fencegate.enter('billing', $1)", "Fence", [token])
      # What was read before may be outdated. Also `reload` any record that you have loaded earlier.
      Invoice.connection.clear_query_cache
      yield
    end
  rescue ActiveRecord::StatementInvalid => error
    head REFUSALS[error.cause.try(:result)&.error_field(PG::PG_DIAG_SQLSTATE)] || raise
  end
end
