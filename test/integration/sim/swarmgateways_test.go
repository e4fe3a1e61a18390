package sim

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/internal/notify"
	"github.com/kvd-io/kvd/test/harness/history"
)

const (
	gatewayUsers      = 3
	pathGatewayDenied = "denial on a shared connection"
)

var _ = registerFeatures(
	feature{name: "gateway-logins", percent: 20, needs: []string{"auth"}, paths: []string{pathGatewayDenied}, start: startGatewayLogins},
	feature{
		name:      "gateway-tunnels",
		percent:   20,
		constant:  true,
		needs:     []string{"etcd"},
		configure: func(s *swarm) { s.config.ExternalClientPorts = true },
	},
)

// gatewayUser uses the HTTP API of random nodes, whether or not they are members. It must always have its own permissions,
// and never inherit any from other users that share the node's connections.
type gatewayUser struct {
	swarm  *swarm
	number int
	token  string
	http   *http.Client
}

func gatewayUserKey(number int) string { return fmt.Sprint("gateway", number%gatewayUsers) }

func startGatewayLogins(s *swarm) {
	nodes := s.cluster.GatewayNodes()
	for i := range gatewayUsers {
		name := gatewayUserKey(i)
		s.cluster.ClientHost(name)
		user := &gatewayUser{swarm: s, number: i, token: s.tokenForPrefix(name, name), http: s.cluster.HTTPClient(name)}
		transport := user.http.Transport.(*http.Transport)
		transport.TLSClientConfig = s.cluster.ClientTLS()
		transport.TLSHandshakeTimeout = s.callTimeout()
		transport.DisableKeepAlives = false
		s.clients.run(func(ctx context.Context) {
			defer transport.CloseIdleConnections()
			user.run(ctx, nodes)
		})
	}
}

func (u *gatewayUser) run(ctx context.Context, nodes []string) {
	s, rng := u.swarm, u.swarm.random("gateway-logins", u.number)
	node := oneOf(rng, nodes...)
	for round := 0; notify.Pause(ctx, 500*time.Millisecond) == nil; round++ {
		// A write with an unknown outcome may execute late, so each round has its own key.
		key, value := fmt.Sprint(gatewayUserKey(u.number), "-", round), strconv.Itoa(round)
		code, text := u.send(ctx, http.MethodPut, node, key, value)
		// A retry that outlives the dedupe records has an unknown outcome, which is not a rejection.
		// This request times out long before a flood can displace its record.
		hasExpired := (s.disturbed() &^ history.DedupeSpace).Excuses(history.Current, lossIn(text))
		if code >= http.StatusBadRequest && code <= http.StatusInternalServerError && !hasExpired {
			s.report(fmt.Errorf("%s rejected a write of %s by its owner: %s", node, key, text))
		}
		if code != http.StatusOK {
			s.recorder.RecordCall("gateway-logins", u.number, history.CallPut, fmt.Errorf("%w: %s", client.ErrUnavailable, text))
			node = oneOf(rng, nodes...)
			continue
		}
		s.recorder.RecordCall("gateway-logins", u.number, history.CallPut, nil)

		switch code, text := u.send(ctx, http.MethodGet, oneOf(rng, nodes...), key, ""); code {
		case http.StatusNotFound, http.StatusUnauthorized, http.StatusForbidden:
			s.report(fmt.Errorf("the owner cannot read its write of %s: %d %s", key, code, text))
		}
		switch code, _ := u.send(ctx, http.MethodPut, node, gatewayUserKey(u.number+1), value); code {
		case http.StatusOK:
			s.report(fmt.Errorf("%s let user %d write the key of another", node, u.number))
		case http.StatusForbidden:
			s.reached(pathGatewayDenied)
		}
	}
}

// send returns the status of the response, or 0 if there is none.
func (u *gatewayUser) send(ctx context.Context, method, node, key, body string) (code int, text string) {
	ctx, cancel := context.WithTimeout(ctx, u.swarm.callTimeout())
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, "https://"+node+":"+HTTPPort+"/v1/keys/"+key, strings.NewReader(body))
	u.swarm.report(err)
	req.Header.Set("Authorization", "Bearer "+u.token)

	resp, err := u.http.Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer resp.Body.Close()
	data, _ := io.ReadAll(resp.Body)
	return resp.StatusCode, string(data)
}
