package main

import (
	"context"
	"iter"
	"maps"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	abci "github.com/cometbft/cometbft/abci/types"
	"github.com/cometbft/cometbft/crypto/ed25519"
	"github.com/cometbft/cometbft/mempool"
	"github.com/cometbft/cometbft/p2p"
	protomempool "github.com/cometbft/cometbft/proto/tendermint/mempool"
	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/common/hexutil"
)

// peer is another site's node. The supervisor has authenticated the site, and tunnels a loopback port to it.
type peer struct {
	Site     common.Address
	Port     uint16
	Height   int64
	Identity hexutil.Bytes // The result of identity.
	Vote     hexutil.Bytes // The latest vote of this node's key that the peer has seen, if any.
	Silent   bool          // Whether it has stopped answering, or says that it signs nothing.
}

func (p peer) address(id p2p.ID) *p2p.NetAddress {
	return &p2p.NetAddress{ID: id, IP: net.IPv4(127, 0, 0, 1), Port: p.Port}
}

func identityMessage(site common.Address) []byte {
	return append([]byte("\x00swarmp2p node"), site[:]...)
}

// identity returns a node's public key and its signature of the site, so that no site can claim another's node.
func identity(key *p2p.NodeKey, site common.Address) []byte {
	return slices.Concat(key.PubKey().Bytes(), must(key.PrivKey.Sign(identityMessage(site))))
}

// peerList holds the only nodes that may connect.
type peerList struct {
	byID atomic.Value
}

func (l *peerList) get() map[p2p.ID]*peer {
	byID, _ := l.byID.Load().(map[p2p.ID]*peer)
	return byID
}

func (l *peerList) set(peers []peer) {
	byID := map[p2p.ID]*peer{}
	for _, peer := range peers {
		if len(peer.Identity) != ed25519.PubKeySize+ed25519.SignatureSize {
			continue
		}
		key, signature := ed25519.PubKey(peer.Identity[:ed25519.PubKeySize]), peer.Identity[ed25519.PubKeySize:]
		if id := p2p.PubKeyToID(key); key.VerifySignature(identityMessage(peer.Site), signature) {
			byID[id] = &peer
		}
	}
	l.byID.Store(byID)
}

// Query answers CometBFT's question of whether a node may connect.
func (a *app) Query(_ context.Context, req *abci.RequestQuery) (*abci.ResponseQuery, error) {
	if id, isAboutID := strings.CutPrefix(req.Path, "/p2p/filter/id/"); isAboutID && a.peers.get()[p2p.ID(id)] == nil {
		return &abci.ResponseQuery{Code: 1}, nil
	}
	return &abci.ResponseQuery{}, nil
}

// minReach keeps up to five sites fully connected.
const minReach = 2

// neighbors returns the peers that a site dials. CometBFT gossips, so the others hear from it through those.
//
// The sites form a ring in the order of their accounts. If each dials the nearest k in both directions, the ring stays
// connected without any 2k-1 of them. That has to cover the third that may answer greetings and yet pass nothing on.
// Silent sites do not count toward k, so the ring also closes around any number of known absences.
func neighbors(me common.Address, siteCount int, listed map[p2p.ID]*peer) map[p2p.ID]*peer {
	tolerated := (siteCount - 1) / 3
	reach := max(minReach, tolerated/2+1)
	ring := slices.SortedFunc(maps.Keys(listed), func(x, y p2p.ID) int { return listed[x].Site.Cmp(listed[y].Site) })
	next, _ := slices.BinarySearchFunc(ring, me, func(id p2p.ID, site common.Address) int { return listed[id].Site.Cmp(site) })
	ring = slices.Concat(ring[next:], ring[:next])
	chosen := map[p2p.ID]*peer{}
	for _, direction := range []iter.Seq2[int, p2p.ID]{slices.All(ring), slices.Backward(ring)} {
		missing := reach
		for _, id := range direction {
			if chosen[id] = listed[id]; !listed[id].Silent {
				missing--
			}
			if missing == 0 {
				break
			}
		}
	}
	return chosen
}

func (n *node) neighbors() map[p2p.ID]*peer {
	return neighbors(n.account, len(n.app.tip.Load().sites), n.app.peers.get())
}

// keepConnected dials the neighbors, because CometBFT's own dialing slows down and finally gives up. Any listed peer may
// dial this node: it can have another view of the ring.
func (n *node) keepConnected() {
	var dialing sync.Map
	for network := n.comet.Switch(); ; time.Sleep(time.Second/2 + rand.N(time.Second)) {
		listed, wanted := n.app.peers.get(), n.neighbors()
		for _, connected := range network.Peers().Copy() {
			if listed[connected.ID()] == nil || connected.IsOutbound() && wanted[connected.ID()] == nil {
				network.StopPeerGracefully(connected)
			}
		}
		for id, peer := range wanted {
			if _, isBusy := dialing.LoadOrStore(id, true); !isBusy {
				go func() {
					defer dialing.Delete(id)
					dial(network, peer.address(id))
				}()
			}
		}
	}
}

// dial pauses after a failure in proportion to its duration. On an overloaded machine, prompt retries would keep the
// supervisors too busy with new tunnels to complete a handshake.
func dial(network p2p.Switcher, address *p2p.NetAddress) {
	if started := time.Now(); !network.IsDialingOrExistingAddress(address) && network.DialPeerWithAddress(address) != nil {
		time.Sleep(rand.N(1 + min(8*time.Since(started), 30*time.Second)))
	}
}

// offerWaiting hands CometBFT the transactions that have become runnable. While there is no new block, it also sends
// them again: a peer drops gossip while it starts, and would then sleep although the others wait for its vote.
func (n *node) offerWaiting() {
	for {
		isStalled := false
		select {
		case <-n.app.tip.Load().replaced:
		case <-time.After(time.Second):
			isStalled = true
		}
		entries, _ := n.app.pool.take(n.app.tip.Load().nextTime())
		for _, e := range entries {
			n.offer(e.encoded, isStalled)
		}
	}
}

func (n *node) offer(encoded []byte, broadcast bool) {
	_ = n.comet.Mempool().CheckTx(encoded, nil, mempool.TxInfo{}) // It fails if the mempool has the transaction.
	if broadcast {
		message := &protomempool.Txs{Txs: [][]byte{encoded}}
		n.comet.Switch().TryBroadcast(p2p.Envelope{ChannelID: mempool.MempoolChannel, Message: message})
	}
}
