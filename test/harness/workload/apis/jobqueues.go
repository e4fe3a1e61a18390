package apis

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
)

// nativeJobs is a jobQueue.
type nativeJobs struct {
	client *client.Client
	queue  *concurrency.Queue
}

func playNativeJobs(ctx context.Context, r *round) error {
	prefix := r.keyPrefix()
	err := r.withSessions(ctx, 1, func(_ int, s *concurrency.Session) error {
		q := s.Queue(r.name, concurrency.Visibility(sessionTTL), concurrency.MaxAttempts(maxJobAttempts))
		return playJobs(ctx, r, nativeJobs{s.Client(), q}, prefix)
	})
	return worstError(err, r.deletePrefix(ctx, prefix))
}

func classifyQueue(err error) error {
	if isAny(err, concurrency.ErrQueueEmpty, concurrency.ErrNotTaken) {
		return errNotFound
	}
	return err
}

func (n nativeJobs) submit(ctx context.Context, order string, priority int, delay time.Duration) error {
	_, err := n.client.Transact(ctx, func(tx *client.Tx) error {
		if _, err := tx.Get(order); !errors.Is(err, client.ErrNotFound) {
			return err
		}
		return errors.Join(tx.Put(order, nil), n.queue.PushTx(tx, []byte(order), concurrency.Priority(priority), concurrency.PushDelay(delay)))
	})
	return err
}

func (n nativeJobs) pop(ctx context.Context) (concurrency.Message, error) {
	m, err := n.queue.TryPop(ctx)
	return m, classifyQueue(err)
}

func (n nativeJobs) nack(ctx context.Context, id string, delay time.Duration) error {
	return classifyQueue(n.queue.NackAfter(ctx, id, delay))
}

func (n nativeJobs) complete(ctx context.Context, m concurrency.Message) error {
	return classifyQueue(n.queue.Do(ctx, m, func(ctx context.Context) error {
		_, err := n.client.Transact(ctx, func(tx *client.Tx) error { return errors.Join(n.queue.AckTx(tx, m.ID), tx.Put(string(m.Value), nil)) })
		return err
	}))
}

func (n nativeJobs) retryDead(ctx context.Context) error {
	dead, err := n.queue.Dead(ctx, 1)
	if err != nil || len(dead) == 0 {
		return err
	}
	_, err = n.queue.RetryDead(ctx, dead[0].ID)
	return err
}

func (n nativeJobs) depth(ctx context.Context) (concurrency.Depth, error) { return n.queue.Depth(ctx) }

func (n nativeJobs) version(ctx context.Context, order string) (uint64, error) {
	kv, err := n.client.Get(ctx, order)
	return kv.Version, err
}

// httpJobs is a jobQueue.
type httpJobs struct{ *round }

func playHTTPJobs(ctx context.Context, r *round) error {
	prefix := r.keyPrefix()
	if err := playJobs(ctx, r, httpJobs{r}, prefix); err != nil {
		return err
	}
	return r.retry(ctx, "delete the orders", func(ctx context.Context) error {
		return r.callHTTP(ctx, httpRequest{method: http.MethodDelete, path: "keys?prefix=" + url.QueryEscape(prefix)}, nil)
	})
}

func (h httpJobs) callQueue(ctx context.Context, method, path string, out any) error {
	resp, err := h.openHTTP(ctx, httpRequest{method: method, path: "queues/" + h.name + path})
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	return decodeResponse(resp, out, func(status int, body string) error {
		if status == http.StatusNoContent || strings.Contains(body, `"not_taken"`) {
			return errNotFound
		}
		return classifyHTTP(status, body)
	})
}

func (h httpJobs) submit(ctx context.Context, order string, priority int, delay time.Duration) error {
	txn := object{
		"if": []object{{"key": order, "version": 0}},
		"then": []object{
			{"push": object{"queue": h.name, "text": order, "priority": priority, "delay": delay.String()}},
			{"put": object{"key": order, "text": ""}},
		},
	}
	return h.callHTTP(ctx, httpRequest{method: http.MethodPost, path: "txn", body: txn}, nil)
}

func (h httpJobs) pop(ctx context.Context) (concurrency.Message, error) {
	var m struct {
		ID, Text string
		Attempts int
	}
	err := h.callQueue(ctx, http.MethodPost, fmt.Sprintf("/pop?wait=%v&visibility=%v&max_attempts=%d", jobWait, sessionTTL, maxJobAttempts), &m)
	return concurrency.Message{ID: m.ID, Value: []byte(m.Text), Attempts: m.Attempts}, err
}

func (h httpJobs) nack(ctx context.Context, id string, delay time.Duration) error {
	return h.callQueue(ctx, http.MethodPost, fmt.Sprintf("/%s/nack?delay=%v&max_attempts=%d", id, delay, maxJobAttempts), nil)
}

func (h httpJobs) complete(ctx context.Context, m concurrency.Message) error {
	txn := object{"then": []object{{"put": object{"key": string(m.Value), "text": ""}}, {"ack": object{"queue": h.name, "id": m.ID}}}}
	var res struct{ Succeeded bool }
	err := h.callHTTP(ctx, httpRequest{method: http.MethodPost, path: "txn", body: txn}, &res)
	if err == nil && !res.Succeeded {
		return errNotFound
	}
	return err
}

func (h httpJobs) retryDead(ctx context.Context) error {
	var dead struct{ Messages []concurrency.Message }
	if err := h.callQueue(ctx, http.MethodGet, "/dead", &dead); err != nil || len(dead.Messages) == 0 {
		return err
	}
	return h.callQueue(ctx, http.MethodPost, "/dead/"+dead.Messages[0].ID+"/retry", nil)
}

func (h httpJobs) depth(ctx context.Context) (depth concurrency.Depth, err error) {
	err = h.callQueue(ctx, http.MethodGet, "", &depth)
	return depth, err
}

func (h httpJobs) version(ctx context.Context, order string) (uint64, error) {
	var kv struct{ Version uint64 }
	accept := map[string]string{"Accept": "application/json"}
	err := h.callHTTP(ctx, httpRequest{method: http.MethodGet, path: "keys?key=" + url.QueryEscape(order), header: accept}, &kv)
	return kv.Version, err
}
