package web

import (
	"net/http"
	"regexp"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/gateway"
)

// This file has the ways in which the dashboard's requests differ from others. None of them is part of the API.

// dashboardHeader marks the dashboard's requests, which the gateway's metrics omit. An open page keeps retrying during an outage, and
// would otherwise raise the alerts that are meant for applications. Any caller can send it, so it must grant no permission.
const dashboardHeader = "Kvd-Dashboard"

func isFromDashboard(r *http.Request) bool { return r.Header.Get(dashboardHeader) != "" }

// keyspaceValue matches the keys that hold the value of an etcd or Consul key.
var keyspaceValue = regexp.MustCompile(`^(\{etcd/[^}]+\}k|\{consul/[^}]+\}k[^\x00]+$)`)

// keyspaceOptions lets the dashboard put the keys of etcd and Consul. They are reserved because lists omit them, but its key browser does not.
func (c *call) keyspaceOptions() []client.PutOption {
	if isFromDashboard(c.request) && keyspaceValue.MatchString(c.resourceName) {
		return []client.PutOption{client.AllowReserved()}
	}
	return nil
}

// notMemberError tells the dashboard that this node is outside its cluster, and where to go instead.
type notMemberError struct {
	Reason  string        `json:"reason"`
	Message string        `json:"message"`
	Nodes   []nodeAddress `json:"nodes,omitempty"`
}

type nodeAddress struct {
	ID       string `json:"id"`
	HTTPAddr string `json:"http_addr"`
}

// writeNotMember responds with the nodes of the last cluster map. A removed node cannot authenticate callers, so it names
// them only if authentication is disabled.
func (s *Server) writeNotMember(w http.ResponseWriter) {
	out := notMemberError{Reason: "not_member", Message: gateway.ErrNotMember.Error()}
	if s.cfg.LastMap != nil && s.cfg.Node.Rights() != kvdpb.AccessState_RIGHTS_ON {
		for _, n := range s.cfg.LastMap().GetNodes() {
			out.Nodes = append(out.Nodes, nodeAddress{ID: n.Id, HTTPAddr: n.HttpAddr})
		}
	}
	sendJSON(w, http.StatusServiceUnavailable, encodeJSON(map[string]any{"error": out}))
}
