package main

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"
)

// shopSchema has no foreign key and no secondary index. The fill factor lets updates of the stock stay within their page.
const shopSchema = `
CREATE TABLE stock (product int PRIMARY KEY, items bigint NOT NULL CHECK (items >= 0)) WITH (fillfactor = 50);
CREATE TABLE orders (id text PRIMARY KEY, details bytea NOT NULL);
CREATE TABLE jobs (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, payload text NOT NULL);
INSERT INTO stock SELECT product, %d FROM generate_series(0, %d) product`

const placeOrder = `
WITH placed AS (INSERT INTO orders VALUES ($1, $2) RETURNING id),
     queued AS (INSERT INTO jobs (payload) SELECT id FROM placed RETURNING id)`

// These statements update the stock last, so that its rows are locked only during the commit, and in a fixed order, so that no carts
// deadlock. pgx prepares each once per connection, and then executes and commits it in one round trip.
const (
	buyOneProduct = placeOrder + `
UPDATE stock SET items = items - 1 FROM queued WHERE product = $3`
	buyTwoProducts = placeOrder + `,
     reserved AS (UPDATE stock SET items = items - 1 FROM queued WHERE product = $3 RETURNING id)
UPDATE stock SET items = items - 1 FROM reserved WHERE product = $4`
)

func checkoutStatement(cart []int, order string, details []byte) (statement string, args []any) {
	if len(cart) == 1 {
		return buyOneProduct, []any{order, details, cart[0]}
	}
	return buyTwoProducts, []any{order, details, cart[0], cart[1]}
}

func (p *postgres) stock(ctx context.Context, count int) error {
	_, err := p.admin.Exec(ctx, fmt.Sprintf(shopSchema, checkoutStock, count-1))
	return err
}

func (p *postgres) totals(ctx context.Context) (t shopTotals, err error) {
	const query = "SELECT (SELECT sum($1 - items) FROM stock), (SELECT count(*) FROM orders), (SELECT count(*) FROM jobs)"
	err = p.admin.QueryRow(ctx, query, checkoutStock).Scan(&t.sold, &t.orders, &t.jobs)
	return t, err
}

func (p *postgres) settle(ctx context.Context) error {
	_, err := p.admin.Exec(ctx, "VACUUM ANALYZE stock, orders, jobs")
	return err
}

type postgresBuyer struct{ conn *pgx.Conn }

func (p *postgres) connectBuyer(ctx context.Context, _ int) (buyer, error) {
	conn, err := pgx.Connect(ctx, p.url)
	return postgresBuyer{conn}, err
}

func (b postgresBuyer) buy(ctx context.Context, cart []int, order string, details []byte) error {
	statement, args := checkoutStatement(cart, order, details)
	_, err := b.conn.Exec(ctx, statement, args...)
	return err
}

func (b postgresBuyer) close() error { return b.conn.Close(context.Background()) }

// earlyUnlocker commits asynchronously, which releases the row lock. In the same round trip, a second transaction waits until a
// quorum has synced the log. A confirmed order is durable, but other sessions can read an order that a failover then loses.
type earlyUnlocker struct{ postgresBuyer }

func (p *postgres) connectEarlyUnlocker(ctx context.Context, _ int) (buyer, error) {
	conn, err := pgx.Connect(ctx, p.url)
	return earlyUnlocker{postgresBuyer{conn}}, err
}

func (b earlyUnlocker) buy(ctx context.Context, cart []int, order string, details []byte) error {
	statement, args := checkoutStatement(cart, order, details)
	var batch pgx.Batch
	batch.Queue("BEGIN")
	batch.Queue("SET LOCAL synchronous_commit = off")
	batch.Queue(statement, args...)
	batch.Queue("COMMIT")
	batch.Queue("SELECT pg_logical_emit_message(true, '', '')") // a commit waits only if it has written to the log
	return b.conn.SendBatch(ctx, &batch).Close()
}
