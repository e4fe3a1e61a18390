package dns

import (
	"bytes"
	"net"
	"net/netip"

	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
)

// packetPort receives queries by UDP. It sends each response from the address at which the query arrived. If the port
// is open at all addresses of a machine, the kernel would choose the source by its routes, and clients drop responses
// from an unexpected address.
type packetPort struct {
	conn    *net.UDPConn
	message []byte // buffers for read
	control []byte
}

// querySender is the sender of a query.
type querySender struct {
	addr        netip.AddrPort
	replySource []byte // control message that sets the source address of the response; empty: the kernel chooses it
}

func openPacketPort(conn *net.UDPConn) *packetPort {
	// One socket can serve both IPv6 and IPv4. The options fail for what it does not serve, and on systems without them.
	_ = ipv6.NewPacketConn(conn).SetControlMessage(ipv6.FlagDst, true)
	_ = ipv4.NewPacketConn(conn).SetControlMessage(ipv4.FlagDst, true)
	control := len(ipv6.NewControlMessage(ipv6.FlagDst)) + len(ipv4.NewControlMessage(ipv4.FlagDst))
	return &packetPort{conn: conn, message: make([]byte, maxQueryBytes), control: make([]byte, control)}
}

// read returns the next query. One goroutine calls it.
func (p *packetPort) read() (message []byte, from querySender, err error) {
	n, controls, _, addr, err := p.conn.ReadMsgUDPAddrPort(p.message, p.control)
	if err != nil {
		return nil, querySender{}, err
	}
	return bytes.Clone(p.message[:n]), querySender{addr, replySourceControl(p.control[:controls])}, nil
}

// reply sends a response. If it is lost, the client retries.
func (p *packetPort) reply(message []byte, to querySender) {
	_, _, _ = p.conn.WriteMsgUDPAddrPort(message, to.replySource, to.addr)
}

// replySourceControl returns the control message that makes a response leave from the address at which the query arrived.
func replySourceControl(arrived []byte) []byte {
	var four ipv4.ControlMessage
	if four.Parse(arrived) == nil && four.Dst != nil {
		return (&ipv4.ControlMessage{Src: four.Dst}).Marshal()
	}
	var six ipv6.ControlMessage
	if six.Parse(arrived) == nil && six.Dst != nil {
		return (&ipv6.ControlMessage{Src: six.Dst}).Marshal()
	}
	return nil
}
