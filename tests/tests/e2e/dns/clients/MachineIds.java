// Prints what Java programs take for the id of their machine: the MAC address, the IP address, and Netty's id.
import io.netty.channel.DefaultChannelId;
import java.net.InetAddress;
import java.net.NetworkInterface;
import java.util.Arrays;

public class MachineIds {
    public static void main(String[] arguments) throws Exception {
        InetAddress own = InetAddress.getLocalHost();
        System.out.println(Arrays.toString(NetworkInterface.getByInetAddress(own).getHardwareAddress()));
        System.out.println(InetAddress.getByAddress(InetAddress.getLocalHost().getAddress()).getHostAddress());
        System.out.println(DefaultChannelId.newInstance().asLongText().split("-")[0]);
    }
}
